"""``actorkit diff`` on a real repository and a real journal."""

import sqlite3
from contextlib import closing
from unittest import mock

import pytest

from tests.node.diff.repository import RULES, SHOP, Repository, rows

DEARER_GIN = "def price(item):\n    return 4 if item == 'gin' else 3\n"


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    root = tmp_path_factory.mktemp("diff")
    return Repository(root, f"sqlite:///{root}/shop.db")


def finds_both_kinds(repository):
    capped = SHOP.replace("await charge(cents)", "await charge(min(cents, 100))")
    # With so few probes, the search in the long history takes several rounds.
    with mock.patch("actorkit._node.diff.comparing._PROBES_MAX", 100):
        status, report = repository.diff(domain=capped, rules=DEARER_GIN)
    assert status == 1
    assert rows(report) == [
        ("Cart/[red]é", 2, "Bought", "cents", "6", "7"),
        ("Cart/long", 1_234, "Bought", "cents", "3702", "3703"),
    ]
    assert [each["run"] for each in report["runs"]] == ["checkout/large"]
    assert "charge" in report["runs"][0]["why"]
    assert (report["entities_compared"], report["runs_compared"]) == (4, 2)
    assert (repository.root / "charges").read_text() == "xxx"


def test_it_names_the_first_event_and_field_and_the_held_run_and_changes_nothing(repository, monkeypatch):
    # As an editable install would: the working tree must not shadow the old revision.
    monkeypatch.setenv("PYTHONPATH", str(repository.root / "src"))

    def dump():
        with closing(sqlite3.connect(repository.root / "shop.db")) as db:
            return list(db.iterdump()), (repository.root / ".git" / "index").read_bytes()

    before = dump()
    finds_both_kinds(repository)
    assert dump() == before


@pytest.mark.slow
@pytest.mark.heavy
def test_the_same_on_postgres(postgres, tmp_path):
    finds_both_kinds(Repository(tmp_path, f"{postgres.url}&schema={postgres.new_schema()}"))


@pytest.mark.slow
def test_a_refactoring_a_new_field_and_a_versioned_workflow_change_pass(repository):
    domain = SHOP.replace("    cents: int = 0\n", "    cents: float = 0.0\n    extra: int = 0\n")
    domain = domain.replace("@workflow", "@workflow(version=2)")
    domain = domain.replace("await charge(cents)", "await charge(cents if run.version < 2 else 1)")
    status, report = repository.diff(domain=domain)
    assert (status, report["entities"], report["runs"]) == (0, [], [])
    assert "Cart.extra" in report["notes"][0]


@pytest.mark.slow
@pytest.mark.heavy
def test_an_event_that_the_new_code_cannot_apply_and_a_removed_workflow_are_findings(repository):
    domain = SHOP.replace("async def checkout", "async def renamed")
    status, report = repository.diff("--limit=1", domain=domain, rules="def price(item):\n    return {'tea': 3}[item]")
    assert (status, report["entities_differing"]) == (1, 3)
    ((entity, version, _, _, before, after),) = rows(report)
    assert (entity, version, before) == ("Cart/[red]é", 2, "no error")
    assert "KeyError" in after
    assert any("checkout" in problem for problem in report["problems"])


@pytest.mark.slow
@pytest.mark.heavy
def test_an_incompatible_event_is_reported_as_a_refusal_to_start(repository):
    status, report = repository.diff(
        "--limit=0", domain=SHOP.replace("    count: int\n", "    count: int\n    x: int = 0\n")
    )
    assert (status, report["entities_differing"]) == (1, 0)
    assert "refuse to start" in report["problems"][0]


@pytest.mark.slow
@pytest.mark.heavy
def test_an_ignored_field_passes_and_a_nested_one_is_named(repository):
    domain = SHOP.replace("[event.item] = event.count", "[event.item] = event.count + (event.item == 'jam')")
    _, report = repository.diff("--ignore=Cart.cents", "--type=Cart", domain=domain, rules=DEARER_GIN)
    assert (rows(report), report["runs_compared"]) == ([("Cart/plain", 2, "Bought", "items['jam']", "1", "2")], 0)


@pytest.mark.slow
@pytest.mark.heavy_cases("arguments[23]-*")
@pytest.mark.parametrize(
    ("arguments", "rules", "named"),
    [
        (["--before=--output=x"], RULES, "--output=x"),
        (["--before=HEAD"], "def price(", "SyntaxError"),
        (["--before=HEAD", "--app=shop.rules"], RULES, "Cart"),
        (["--before=HEAD"], "import os\ndef price(item):\n    os._exit(0)", "crashed"),
    ],
)
def test_a_comparison_that_cannot_be_made_has_status_2(repository, arguments, rules, named):
    repository.reset(rules=rules)
    result = repository.run(*arguments)
    assert (result.exit_code, result.stdout) == (2, "")
    assert named in result.stderr
