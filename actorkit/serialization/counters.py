"""Finds the statements that only count in a global variable, such as ``calls += 1`` or ``SEEN["sold"] += 1``.

Such a statement passes nothing from the variable to the rest of its function, so the variable is no input.
"""

from __future__ import annotations

import dis
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Final

_STATEMENTS: Final = ("count += 1", "count[0] += 1")
_HOLDERS: Final[frozenset[Any]] = frozenset({int, list, dict, Counter})


def without_counting(
    instructions: Sequence[dis.Instruction], variables: Mapping[str, Any]
) -> Iterator[dis.Instruction]:
    """Yield a function's other instructions. ``variables`` has its globals."""
    at = 0
    while at < len(instructions):
        length = _counting_length(instructions, at, variables)
        if not length:
            yield instructions[at]
        at += max(length, 1)


def _counting_length(instructions: Sequence[dis.Instruction], at: int, variables: Mapping[str, Any]) -> int:
    first = instructions[at]
    if first.opname != "LOAD_GLOBAL" or variables.get(first.argval).__class__ not in _HOLDERS:
        return 0
    for form in _forms():
        if _form(instructions[at : at + len(form)]) == form:
            return len(form)
    return 0


@cache
def _forms() -> list[list[object]]:
    """Compile the statements, because their instructions differ between versions of Python."""
    forms: list[list[object]] = []
    for statement in _STATEMENTS:
        instructions = list(dis.get_instructions(compile(f"global count; {statement}", "<counter>", "exec")))
        names = [each.opname for each in instructions]
        last = next(at for at, name in enumerate(names) if name.startswith("STORE_"))
        forms.append(_form(instructions[names.index("LOAD_GLOBAL") : last + 1]))
    return forms


def _form(instructions: Sequence[dis.Instruction]) -> list[object]:
    """Describe a statement without its constants and its variable's name."""
    form: list[object] = []
    for each in instructions:
        if each.opname in ("LOAD_CONST", "LOAD_SMALL_INT"):
            form.append("constant")
        elif each.opcode in dis.hasname:
            form.append((each.opname, each.argval == instructions[0].argval))
        else:
            form.append((each.opname, each.arg))
    return form
