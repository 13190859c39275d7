"""Compact expressions do not multiply, and no loop hides a branch in its iterable.

A *compact expression* is a conditional expression, a ``:=``, or a paired assignment such as ``a, b = x, y``.
Running this module writes the present counts to ``COUNTS_MAX``.

Parsing every file would take ten seconds. So patterns find the few places that must be parsed. They rely on the layout
that ``ruff format`` produces.
"""

from __future__ import annotations

import ast
import re
import textwrap
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.thorough

COUNTS_MAX = {
    "actorkit": 51,
    "actorkit/_postgres": 62,
    "actorkit/_util": 26,
    "actorkit/actor": 12,
    "actorkit/analysis": 11,
    "actorkit/cli": 125,
    "actorkit/client": 10,
    "actorkit/cluster": 11,
    "actorkit/console": 165,
    "actorkit/diff": 46,
    "actorkit/erasure": 17,
    "actorkit/http": 42,
    "actorkit/journal": 521,
    "actorkit/limits": 93,
    "actorkit/load": 3,
    "actorkit/operations": 41,
    "actorkit/outbox": 33,
    "actorkit/persistence": 69,
    "actorkit/projection": 256,
    "actorkit/pydantic_ai": 46,
    "actorkit/queries": 172,
    "actorkit/readmodel": 79,
    "actorkit/remoting": 12,
    "actorkit/retention": 13,
    "actorkit/schedules": 75,
    "actorkit/serialization": 116,
    "actorkit/sharded": 0,
    "actorkit/sharding": 19,
    "actorkit/sql": 19,
    "actorkit/testing": 271,
    "actorkit/transactions": 35,
    "actorkit/wire": 3,
    "actorkit/workers": 108,
    "actorkit/workflow": 549,
}
"""The most compact expressions in each package. The modules directly in ``actorkit`` count as one package."""

PROJECT = Path(__file__).parents[2]
FOLDERS = ".ci", "actorkit", "bench", "deploy", "docs", "examples", "tests"

STRING_OR_COMMENT = re.compile(
    r"""
    \#.*
    | \"\"\" [^"\\]* (?: (?: \\[\s\S] | "(?!"") ) [^"\\]* )* \"\"\"
    | ''' [^'\\]* (?: (?: \\[\s\S] | '(?!'') ) [^'\\]* )* '''
    | " [^"\\\n]* (?: \\. [^"\\\n]* )* "
    | ' [^'\\\n]* (?: \\. [^'\\\n]* )* '
    """,
    re.VERBOSE,
)
INLINE_ELSE = re.compile(r" else\b(?!:)")
UNPACKING = re.compile(r"\n( *+)[^=:,\n]++,[^=:\n]* = .*(?:\n\1[ )\]}].*)*")
"""An assignment whose target has a comma, with its continuation lines."""
SUSPECT_LOOP = re.compile(
    r"""
    (?: \n[ ]*+ (?:async[ ])? for[ ].+[ ]in[ ] | [ ]for[ ].+[ ]in[ ](?=\() )
    .* (?: [ ]else[ ] | [(\[{]\n (?:.*[^:\n]\n)*? .*[ ]else[ ] )
    """,
    re.VERBOSE,
)
"""A ``for`` with an inline ``else`` on its line, or in the lines that continue it.

A ``for`` inside a line belongs to a comprehension, where a conditional iterable needs parentheses.
"""
CODE_BLOCK = re.compile(r"^ *```py(?:thon)?\b.*\n((?:.*\n)*?) *```", re.MULTILINE)


def count_compact(source: str) -> int:
    """Count the compact expressions in a module, except for those inside f-strings."""
    code = STRING_OR_COMMENT.sub(_blank, "\n" + source)
    pairs = sum(_is_paired(match[0].strip()) for match in UNPACKING.finditer(code))
    return len(INLINE_ELSE.findall(code)) + code.count(":=") + pairs


def _blank(match: re.Match[str]) -> str:
    if match[0].startswith("#"):
        return ""
    return '""'


def _is_paired(statement: str) -> bool:
    match ast.parse(statement).body:
        case [ast.Assign(targets=[ast.Tuple(), *_], value=ast.Tuple())]:
            return True
    return False


def counts_by_package() -> dict[str, int]:
    counts: Counter[str] = Counter()
    for file in (PROJECT / "actorkit").rglob("*.py"):
        package = "/".join(file.parent.relative_to(PROJECT).parts[:2])
        counts[package] += count_compact(file.read_text(encoding="utf-8"))
    return dict(sorted(counts.items()))


def conditional_iterables(source: str) -> Iterator[str]:
    """Yield each conditional expression that is the iterable of a loop or a comprehension."""
    if not SUSPECT_LOOP.search("\n" + source):
        return
    for node in ast.walk(ast.parse(textwrap.dedent(source))):
        if isinstance(node, ast.For | ast.AsyncFor | ast.comprehension) and isinstance(node.iter, ast.IfExp):
            yield ast.unparse(node.iter)


def sources() -> Iterator[tuple[Path, str]]:
    """Yield the code of each Python file, and of each Python block in the documentation."""
    files = list(PROJECT.iterdir())
    for folder in FOLDERS:
        files += (PROJECT / folder).rglob("*")
    for file in sorted(files):
        if file.suffix == ".py":
            yield file, file.read_text(encoding="utf-8")
        elif file.suffix == ".md":
            for block in CODE_BLOCK.findall(file.read_text(encoding="utf-8")):
                yield file, block


def test_no_loop_has_a_conditional_expression_as_its_iterable() -> None:
    found = [
        f"{file.relative_to(PROJECT)}: {iterable}"
        for file, source in sources()
        for iterable in conditional_iterables(source)
    ]
    assert found == [], "Put the loop inside an `if`, or give the iterable a name first."


def test_no_package_gains_compact_expressions() -> None:
    risen = [
        f"{package} has risen from {COUNTS_MAX.get(package, 0)} to {count} compact expressions."
        for package, count in counts_by_package().items()
        if count > COUNTS_MAX.get(package, 0)
    ]
    advice = (
        "Write a conditional expression, a := or a paired assignment of that package as plain statements. "
        "After a count has fallen, lower the table with `python -m tests.lint.test_compact_expressions`."
    )
    assert not risen, "\n".join([*risen, advice])


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("a = b if c else d", 1),
        ("a = (\n    b\n    if c\n    else d\n)", 1),
        ("while chunk := read():\n    pass", 1),
        ("a, self.b = f(x, y), 'z'  # a comment", 1),
        ("if a:\n    b, c = (\n        d,\n        e,\n    )\n    f, g = g, f", 2),
        ("a, b = f(x, y)", 0),
        ("a[b, c] = d, e", 0),
        ("if a:\n    pass\nelse:\n    pass", 0),
        ('"""Nothing else counts.\na, b = c, d\n"""\na = "b := c"  # or else this', 0),
    ],
)
def test_each_kind_of_compact_expression_is_counted(source: str, count: int) -> None:
    assert count_compact(source) == count


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("for a in b if c else ():\n    pass", 1),
        ("async for a in b if c else d:\n    pass", 1),
        ("for a in (\n    b\n    if c\n    else ()\n):\n    pass", 1),
        ("[a for a in (b if c else ())]", 1),
        ("[a if b else c for a in d if e]", 0),
        ("for a in f(b if c else d):\n    pass", 0),
    ],
)
def test_each_kind_of_conditional_iterable_is_found(source: str, count: int) -> None:
    assert len(list(conditional_iterables(source))) == count


def write_counts() -> None:
    rows = "".join(f'    "{package}": {count},\n' for package, count in counts_by_package().items())
    file = Path(__file__)
    table = re.compile(r"^COUNTS_MAX = \{[^}]*\}", re.MULTILINE)
    file.write_text(table.sub(f"COUNTS_MAX = {{\n{rows}}}", file.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    write_counts()
