"""``actorkit demo``, in a clone and from the wheel."""

import json
import shlex
import urllib.request
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner

from actorkit.cli.main import main
from examples.capacity_service.process.command_line import cli
from examples.capacity_service.process.program import Program
from tests.capacity_service.ports import three_free_ports
from tests.cli.processes import finished, started, write_shop
from tests.support.wheels import install_wheel


@pytest.mark.parametrize("command", [[], ["node"], ["cluster"], ["analytics"]])
def test_the_demo_has_the_commands_and_options_of_the_example(command: list[str]) -> None:
    shown = CliRunner().invoke(main, ["demo", *command, "--help"])
    assert shown.exit_code == 0
    assert shown.stdout.startswith(" ".join(["Usage: actorkit demo", *command]))
    example = CliRunner().invoke(cli, [*command, "--help"], prog_name="actorkit demo")
    assert shown.stdout.split() == example.stdout.split()


def test_a_wrong_option_of_the_demo_is_one_line() -> None:
    shown = CliRunner().invoke(main, ["demo", "--nodes", "0"])
    assert shown.exit_code == 2
    assert shown.stderr.startswith("actorkit demo: Invalid value for '--nodes'")


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("postgresql://ann:s3c@r/et@db/shop", "postgresql://ann:***@db/shop"),
        ("postgresql://db/shop?password=s3cret&schema=a", "postgresql://db/shop?password=***&schema=a"),
        ("postgresql://ann@db:5432/shop", "postgresql://ann@db:5432/shop"),
        ("sqlite:////my files/a.db", "sqlite:////my files/a.db"),
    ],
)
def test_a_hint_has_no_password(url: str, shown: str) -> None:
    hint = Program("shop", ("/bin/shop",), "shop").hint("--journal", url)
    assert shlex.split(hint) == ["/bin/shop", "--journal", shown]


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.timeout(300)
def test_the_wheel_runs_the_demo_and_a_node_outside_the_checkout(tmp_path: Path) -> None:
    actorkit, home = str(install_wheel(tmp_path)), tmp_path / "home"
    (home / "examples").mkdir(parents=True)
    (home / "examples" / "__init__.py").write_text("raise SystemExit('the examples of the user were imported')")
    port = three_free_ports()
    urls = [f"http://127.0.0.1:{port + number}" for number in range(3)]
    with started([actorkit, "demo", "--base-http", str(port)], home, installed=True) as demo:
        served = (line.split()[-1] for line in demo.stdout if " runs pool, " in line)
        assert sorted(next(served) for _ in urls) == urls
        hint = shlex.split(next(line for line in demo.stderr if " replay --url " in line))
        assert hint == [actorkit, "demo", "replay", "--url", ",".join(urls)]
        replay = finished([*hint, "--limit", "50"], home, installed=True)
        assert replay.returncode == 0, replay.stderr
        assert "0 differences" in replay.stdout
        console = next(line for line in demo.stderr if "/console" in line).split()[-1]
        token = finished([actorkit, "journal", "token", "sqlite:///capacity.db"], home, installed=True).stdout.strip()
        for url, expected in (
            (f"{console}/entities", b"pool"),
            (f"{console}/static/console.css", b".timeline"),
            (urls[0], b"<h1>Capacity service"),
        ):
            request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as page:
                assert expected in page.read()
        psutil.Process(demo.pid).children()[0].terminate()
        assert f"start it again with: {actorkit} demo node --name n" in next(x for x in demo.stderr if "again" in x)
        demo.terminate()
        demo.communicate()
    assert demo.returncode == 0

    journal = "--journal", "sqlite:///capacity.db"
    pool = finished([actorkit, "entities", "pool", *journal], home, installed=True).stdout.split()[0]
    history = finished([actorkit, "history", f"pool/{pool}", "--json", *journal], home, installed=True)
    assert json.loads(history.stdout.splitlines()[0])["state"]["capacity"] > 0
    analytics = finished([actorkit, "demo", "analytics", "--once"], home, installed=True)
    assert (analytics.returncode, "pip install" in analytics.stderr) == (1, True)

    write_shop(home)
    with started([actorkit, "node", "shop.domain", "--journal", "sqlite:///shop.db"], home, installed=True) as node:
        assert node.stdout.readline().endswith(" runs checkout, shop-item\n")
        node.terminate()
        assert node.wait() == 0
