"""``actorkit node``, and how the command reacts to signals."""

import json
import signal
import socket
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from actorkit.cli.main import main
from tests.cli.processes import ACTORKIT, SHOP, finished, started, write_shop

JOURNAL = ("--journal", "sqlite:///shop.db")
CLIENT = """
from actorkit import ActorSystem, run
from shop.domain import checkout
import sys

async def main():
    async with ActorSystem("sqlite:///shop.db", owns=False) as system:
        print(await system.get(checkout, sys.argv[1])(3))

run(main())
"""


def owners(directory: Path) -> set[str]:
    shown = CliRunner().invoke(main, ["shards", "--json", "--journal", f"sqlite:///{directory}/shop.db"])
    return {(shard["owner"] or "").partition("#")[0] for shard in json.loads(shown.stdout)["shards"]}


@pytest.mark.slow
def test_a_node_runs_the_modules_of_the_current_directory_until_sigterm(tmp_path: Path) -> None:
    write_shop(tmp_path)
    with started([*ACTORKIT, "node", "shop.domain", "--name", "n1", *JOURNAL], tmp_path) as node:
        assert node.stdout.readline() == "n1 runs checkout, shop-item\n"
        assert "created" in node.stdout.readline()
        assert finished([sys.executable, "-c", CLIENT, "c1"], tmp_path).stdout == "3\n"
        node.terminate()
        _, log = node.communicate()
    assert node.returncode == 0
    assert json.loads(log.splitlines()[-1])["event"] == "node.stopped"
    assert owners(tmp_path) == {""}


@pytest.mark.slow
@pytest.mark.heavy
def test_a_drained_node_hands_its_shards_to_another(tmp_path: Path) -> None:
    write_shop(tmp_path)
    with started([*ACTORKIT, "node", "shop/domain.py", "--name", "n1", "--shards", "8", *JOURNAL], tmp_path) as first:
        assert first.stdout.readline().startswith("n1 runs")
        assert finished([sys.executable, "-c", CLIENT, "c1"], tmp_path).stdout == "3\n"
        with started([*ACTORKIT, "node", "shop.domain", "--name", "n2", *JOURNAL], tmp_path) as second:
            assert second.stdout.readline().startswith("n2 runs")
            assert finished([*ACTORKIT, "drain", "n1", *JOURNAL], tmp_path).stdout.endswith("n1 has left\n")
            assert first.wait() == 0
            assert finished([sys.executable, "-c", CLIENT, "c2"], tmp_path).stdout == "6\n"
            assert "n1" not in owners(tmp_path)
            second.send_signal(signal.SIGINT)
            assert second.wait() == 0


@pytest.mark.parametrize(
    ("source", "module", "status", "expected"),
    [
        ("", "nowhere.domain", 1, "no module nowhere in "),
        ("", "shop.domain:Item", 2, "without a class or a colon"),
        ("import not_installed", "broken_a", 1, "No module named 'not_installed'"),
        ("x = 1\n1 / 0", "broken_b", 1, 'broken_b.py", line 2'),
        ("def f(:", "broken_c", 1, "SyntaxError"),
        ("raise SystemExit(0)", "broken_d", 1, "exits the process when it is imported"),
    ],
)
def test_a_module_that_cannot_be_imported_is_named_with_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, module: str, status: int, expected: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.setattr("actorkit.logs.configure", lambda **_: None)
    if source:
        (tmp_path / f"{module}.py").write_text(source)
    result = CliRunner().invoke(main, ["node", module, *JOURNAL])
    assert result.exit_code == status
    assert expected in result.stderr
    assert "importlib" not in result.stderr
    assert not (tmp_path / "shop.db").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "expected", "status"),
    [
        (["shop", *JOURNAL], "entity class or workflow is defined in shop", 1),
        (["shop.domain", "again", *JOURNAL], "have the name checkout, shop-item", 1),
        (["shop.domain", "--journal", "shop.db"], "sqlite:///relative.db", 2),
        (["shop.domain", "--listen", "TAKEN", *JOURNAL], "Address already in use", 1),
    ],
)
def test_a_node_that_cannot_start_says_why_in_one_line(
    tmp_path: Path, arguments: list[str], expected: str, status: int
) -> None:
    write_shop(tmp_path)
    (tmp_path / "again.py").write_text(SHOP)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        given = [each.replace("TAKEN", f"127.0.0.1:{taken.getsockname()[1]}") for each in arguments]
        ended = finished([*ACTORKIT, "node", *given, "--operations", ""], tmp_path)
    assert ended.returncode == status
    [line] = [each for each in ended.stderr.splitlines() if "journal.created" not in each]
    assert expected in line


@pytest.mark.slow
def test_a_module_with_only_a_sharded_actor_is_a_program(tmp_path: Path) -> None:
    (tmp_path / "rooms.py").write_text("from actorkit import ShardedActor\nclass Room(ShardedActor, name='room'): ...")
    with started([*ACTORKIT, "node", "rooms", "--name", "n1", *JOURNAL], tmp_path) as node:
        assert node.stdout.readline() == "n1 runs room\n", node.stderr.read()


SIGNALLED_DURING_IMPORTS = """
import os, sys, _actorkit_main

class Signals:
    def find_spec(self, name, path, target=None):
        if name == "actorkit":
            os.kill(os.getpid(), {number})

sys.meta_path.insert(0, Signals())
_actorkit_main.main()
"""


@pytest.mark.parametrize(
    ("command", "number", "status"),
    [
        ("members", signal.SIGINT, 130),
        ("node", signal.SIGINT, 0),
        ("demo", signal.SIGTERM, 0),
        ("worker", signal.SIGTERM, 0),
        ("console", signal.SIGTERM, 0),
        ("projection run", signal.SIGTERM, 0),
        ("demo replay", signal.SIGINT, 130),
    ],
)
def test_a_signal_during_the_imports_prints_nothing(tmp_path: Path, command: str, number: int, status: int) -> None:
    program = SIGNALLED_DURING_IMPORTS.format(number=int(number))
    ended = finished([sys.executable, "-c", program, *command.split()], tmp_path)
    assert (ended.returncode, ended.stdout, ended.stderr) == (status, "", "")


SIGNALLED_AS_PROCESS_1 = """
import os, signal, _actorkit_main, actorkit.cli.main

def signal_itself(**_):
    assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL, "process 1 would ignore the signal"
    signal.raise_signal(signal.SIGTERM)

os.getpid = lambda: 1
actorkit.cli.main.main.main = signal_itself
_actorkit_main.main()
"""


@pytest.mark.thorough
@pytest.mark.parametrize(("command", "status"), [("worker", 0), ("top", 143)])
def test_process_1_handles_sigterm_after_the_imports(tmp_path: Path, command: str, status: int) -> None:
    ended = finished([sys.executable, "-c", SIGNALLED_AS_PROCESS_1, command], tmp_path)
    assert ended.stderr == ""
    assert ended.returncode == status
