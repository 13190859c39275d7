"""Finds the library's modules, and formats their texts as Markdown."""

import functools
import importlib
import inspect
import pkgutil
import re
from collections.abc import Iterable, Sequence
from types import ModuleType

import actorkit


@functools.cache
def modules() -> list[ModuleType]:
    """Imports every module that a node can load: no private ones, and not the testing kit."""

    def below(package: ModuleType) -> Iterable[ModuleType]:
        for found in pkgutil.iter_modules(package.__path__):
            if not found.name.startswith("_") and found.name != "testing":
                module = importlib.import_module(f"{package.__name__}.{found.name}")
                yield module
                if found.ispkg:
                    yield from below(module)

    return list(below(actorkit))


def summary(documented: object) -> str:
    """The first paragraph of a docstring."""
    return (inspect.getdoc(documented) or "").partition("\n\n")[0].removesuffix("::")


def prose(text: str) -> str:
    """Converts a docstring or help text to one line of Markdown."""
    parts = re.split(r"(`[^`]+`)", " ".join(text.replace("``", "`").split()))
    return "".join(part if part.startswith("`") else _escaped(part) for part in parts)


def _escaped(text: str) -> str:
    """Escapes markup, except the *emphasis* of one word, which means the same in both formats."""
    escaped = re.sub(r"([<*\[\\])|(?<!\w)(_)", r"\\\g<0>", text)
    return re.sub(r"\\\*(\w+)\\\*", r"*\1*", escaped)


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = (" | ".join(cell.replace("|", r"\|") for cell in row) for row in (head, ["---"] * len(head), *rows))
    return "\n".join(f"| {line} |" for line in lines)
