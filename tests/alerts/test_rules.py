"""The rules and the dashboard as a whole."""

import json
import re
from pathlib import Path

import pytest

from tests.alerts.prometheus import DEPLOY, RULES, promtool, rules

PROJECT = DEPLOY.parent


def test_every_alert_has_a_scenario():
    source = "".join(file.read_text() for file in Path(__file__).parent.glob("test_*.py"))
    scenarios = re.findall(r"^@scenario\(([^)]*)\)", source, re.MULTILINE)
    covered = {alert for arguments in scenarios for alert in re.findall(r"\w+", arguments)}
    assert {rule["alert"] for rule in rules()} == {f"Actorkit{alert}" for alert in covered}


@pytest.mark.thorough
def test_the_rules_and_their_templates_are_valid():
    promtool("check", "rules", "--lint-fatal", RULES)


def test_the_log_events_that_alerts_name_exist():
    source = "".join(file.read_text() for file in (PROJECT / "actorkit").rglob("*.py"))
    texts = [rule["annotations"]["description"] for rule in rules()]
    named = [event for text in texts if "log event" in text for event in re.findall(r"\b[a-z]+\.[a-z_]+", text)]
    assert len(named) > 5
    assert [event for event in named if f'"{event}"' not in source] == []


@pytest.mark.thorough
def test_the_dashboards_queries_parse(tmp_path):
    dashboard = json.loads((DEPLOY / "monitoring" / "grafana-dashboard.json").read_text())
    panels = [each for panel in dashboard["panels"] for each in (panel, *panel.get("panels", ()))]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    assert len(queries) > 30
    recorded = [
        {"record": f"query_{number}", "expr": query.replace("$__rate_interval", "1m")}
        for number, query in enumerate(queries)
    ]
    file = tmp_path / "queries.json"
    file.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": recorded}]}))
    promtool("check", "rules", file)
