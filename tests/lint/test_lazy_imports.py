"""Rules for imports that ruff cannot express. docs/contributing/tests.md explains them."""

import ast
from pathlib import Path

import pytest

pytestmark = pytest.mark.thorough

PROJECT = Path(__file__).parents[2]
OLDER_STYLE = ("tests/catalogue/programs/", "tests/compatibility/")
"""These hold users' programs in every style, and the programs of earlier releases."""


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


def test_no_module_imports_annotations_from_the_future() -> None:
    """Python defers annotations by itself, and the import would turn them into strings."""
    found = []
    for folder in ("actorkit", "bench", "docs", "examples", "tests"):
        for file in sorted((PROJECT / folder).rglob("*.py")):
            path = file.relative_to(PROJECT).as_posix()
            text = file.read_text()
            if "__future__" not in text or path.startswith(OLDER_STYLE):
                continue
            if any(isinstance(each, ast.ImportFrom) and each.module == "__future__" for each in ast.parse(text).body):
                found.append(path)
    assert found == []
