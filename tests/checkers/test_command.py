"""The command: what it prints, and how it exits."""

from pathlib import Path
from random import Random

import msgspec
import pytest

from actorkit.testing.checkers import History
from actorkit.testing.checkers.__main__ import main
from tests.checkers.models import Counter, right_history

MODEL = "tests.checkers.models:Counter"


def written(path: Path, history: History) -> str:
    path.write_text("".join(history.lines()))
    return str(path)


@pytest.fixture
def history() -> History:
    return History(tuple(right_history(Random(1), Counter(), operations=20, clients=3)), 5, "make simulate SEED=5")


def test_what_is_right_exits_with_0(history: History, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([written(tmp_path / "history.jsonl", history), "--model", MODEL]) == 0
    said = capsys.readouterr().out
    assert "seed 5; make simulate SEED=5" in said
    assert "1 linearizable" in said


def test_what_is_wrong_exits_with_1(history: History, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    wrong = (*history.operations[:-1], msgspec.structs.replace(history.operations[-1], value=1))
    path = written(tmp_path / "history.jsonl", History(wrong))
    assert main([path, "--model", MODEL]) == 1
    assert "contradict each other" in capsys.readouterr().out
    assert main([path, "--model", MODEL, "--type", "other"]) == 2
    assert main([path, "--model", MODEL, "--steps", "3"]) == 1


@pytest.mark.parametrize(
    ("lines", "model", "why"),
    [
        ("nonsense", MODEL, "line 1 of the history"),
        ('{"format":1}', "tests.checkers.nowhere:Counter", "nowhere"),
        ('{"format":1}', "tests.checkers.models:Nothing", "Nothing"),
    ],
)
def test_what_cannot_be_read_exits_with_2(
    lines: str, model: str, why: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "history.jsonl"
    path.write_text(lines)
    assert main([str(path), "--model", model]) == 2
    assert why in capsys.readouterr().err
    assert main([str(tmp_path / "none"), "--model", MODEL]) == 2


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_a_history_is_utf_8_and_may_have_a_byte_order_mark(
    history: History, tmp_path: Path, capsys: pytest.CaptureFixture[str], end: str
) -> None:
    path = tmp_path / "history.jsonl"
    assert main([written(path, history), "--model", MODEL]) == 0
    expected = capsys.readouterr().out
    path.write_bytes(("\ufeff" + path.read_text().replace("\n", end)).encode())
    assert main([str(path), "--model", MODEL]) == 0
    assert capsys.readouterr().out == expected
    assert History.from_lines("".join(history.lines()).encode("utf-8-sig").splitlines()) == history
    path.write_text("".join(history.lines()), "utf-16", newline=end)
    assert main([str(path), "--model", MODEL]) == 2
    assert "not UTF-8" in capsys.readouterr().err


POOL_MODEL = "examples.capacity_service.checks.model:PoolModel"
UNKNOWN = '{"number":7,"client":"c","entity":"pool/p","name":"grow\\u001b","invoked_us":1,'
UNKNOWN += '"completed_us":2,"outcome":"replied"}'


@pytest.mark.parametrize(
    ("lines", "options", "why"),
    [
        (UNKNOWN, ["--type", "Pool"], "'Pool'. Its types are pool"),
        (UNKNOWN, [], r"operation 7 (grow\x1b of pool/p): ValueError: A pool has no operation"),
        (UNKNOWN.replace("grow\\u001b", "reserve"), [], "operation 7 (reserve of pool/p)"),
        (UNKNOWN, ["--model", "tests.checkers.models"], "as in package.module:Model"),
        (UNKNOWN, ["--model", "builtins:object"], "model failed"),
        ("", [], "no operations"),
        (UNKNOWN.replace('"c"', '"Zoë"'), [], "line 2 of the history: it is not UTF-8"),
        (UNKNOWN.replace("}", ',"value":' + "[" * 100_000), [], "line 2 of the history"),
    ],
    ids=["type", "operation", "arguments", "no class", "no model", "empty", "latin-1", "deep"],
)
def test_a_history_that_was_not_checked_exits_with_2(
    lines: str, options: list[str], why: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "history.jsonl"
    path.write_text('{"format":1}\n' + lines, encoding="latin-1")
    assert main([str(path), "--model", POOL_MODEL, *options]) == 2
    shown = capsys.readouterr()
    assert (shown.out, len(shown.err.splitlines())) == ("", 1)
    assert why in shown.err
