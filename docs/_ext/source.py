"""Finds definitions in the library's source text. Unlike ``inspect``, that gives the same on every Python version."""

import ast
import functools
import itertools
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

PROJECT = Path(__file__).parents[2]
Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Definition:
    """A class, a function or a variable."""

    module: str
    node: ast.stmt
    doc: str

    def text(self, node: ast.expr) -> str:
        """Return an expression as it is written, on one line and without comments."""
        lines = _lines(self.module)[node.lineno - 1 : node.end_lineno]
        lines[-1] = lines[-1][: node.end_col_offset]
        lines[0] = lines[0][node.col_offset :]
        text = " ".join(line.decode().partition("  # ")[0].strip() for line in lines)
        return re.sub(r"(?<=[(\[{]) |,? (?=[)\]}])", "", text) if len(lines) > 1 else text


def _file(module: str) -> Path:
    path = PROJECT.joinpath(*module.split("."))
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


@functools.cache
def _lines(module: str) -> list[bytes]:
    return _file(module).read_bytes().splitlines()


@functools.cache
def _tree(module: str) -> ast.Module:
    return ast.parse(_file(module).read_bytes())


def _statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements that a type checker sees."""
    for statement in body:
        if not isinstance(statement, ast.If):
            yield statement
        elif ast.unparse(statement.test) != "not TYPE_CHECKING":
            yield from _statements(statement.body)


def _variable(statement: ast.stmt) -> tuple[str, str] | None:
    """Return the owner and the name of an assigned variable, such as ``("self", "loop")``."""
    if isinstance(statement, ast.AnnAssign):
        target = statement.target
    elif isinstance(statement, ast.Assign):
        target = statement.targets[0]
    else:
        return None
    owner, _, name = ast.unparse(target).rpartition(".")
    return owner, name


def definitions(module: str, body: list[ast.stmt], owner: str = "") -> dict[str, list[Definition]]:
    """Return what a module, a class or a constructor defines. An overloaded function has several definitions."""
    found: dict[str, list[Definition]] = {}
    statements = list(_statements(body))
    for statement, following in itertools.zip_longest(statements, statements[1:]):
        variable = _variable(statement)
        if isinstance(statement, ast.ClassDef | Function):
            doc = ast.get_docstring(statement) or ""
            found.setdefault(statement.name, []).append(Definition(module, statement, doc))
        elif variable is not None and variable[0] == owner:
            doc = ""
            if isinstance(following, ast.Expr):
                doc = ast.get_docstring(ast.Module([following], [])) or ""
            found.setdefault(variable[1], [Definition(module, statement, doc)])
    return found


@functools.cache
def _top_level(module: str) -> dict[str, list[Definition]]:
    return definitions(module, _tree(module).body)


def find(module: str, name: str) -> list[Definition]:
    """Return the definitions of a name in a module of the library, and follow imports to reach them."""
    if module.partition(".")[0] != "actorkit":
        return []
    if name in _top_level(module):
        return _top_level(module)[name]
    for statement in _statements(_tree(module).body):
        if isinstance(statement, ast.ImportFrom) and statement.module is not None:
            for alias in statement.names:
                if (alias.asname or alias.name) == name and (statement.module, alias.name) != (module, name):
                    return find(statement.module, alias.name)
    return []
