"""Keeps lazy imports lazy. docs/contributing/tests.md has the rules."""

import ast
import tomllib
from pathlib import Path

import pytest

pytestmark = pytest.mark.thorough

PROJECT = Path(__file__).parents[2]


def lazy_names(module: ast.Module) -> set[str]:
    statements = [each for each in module.body if getattr(each, "is_lazy", False)]
    return {(alias.asname or alias.name).partition(".")[0] for each in statements for alias in each.names}


def test_no_attribute_of_a_class_is_annotated_with_a_lazy_import() -> None:
    """A dataclass or a ``Protocol`` would carry out the import. Annotate with a ``type`` alias instead."""
    found = []
    for file in sorted((PROJECT / "actorkit").rglob("*.py")):
        text = file.read_text()
        if "\nlazy " not in text:
            continue
        module = ast.parse(text)
        lazy = lazy_names(module)
        classes = [each for each in ast.walk(module) if isinstance(each, ast.ClassDef)]
        for cls in classes:
            if not cls.bases and not cls.decorator_list:
                continue
            attributes = [each for each in cls.body if isinstance(each, ast.AnnAssign)]
            for attribute in attributes:
                names = {each.id for each in ast.walk(attribute.annotation) if isinstance(each, ast.Name)}
                if names & lazy:
                    found.append(f"{file.relative_to(PROJECT)}:{attribute.lineno}")
    assert found == []


def test_no_compiled_module_has_a_lazy_import() -> None:
    """mypyc would import eagerly, so the two forms would load different modules."""
    settings = tomllib.loads((PROJECT / "pyproject.toml").read_text())
    compiled = settings["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]["modules"]
    assert [name for name in compiled if lazy_names(ast.parse((PROJECT / name).read_text()))] == []
