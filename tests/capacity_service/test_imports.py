"""The service is built from what the library offers to every user."""

import ast
from importlib import import_module

from tests.capacity_service.processes import PROJECT
from tests.compatibility.inventory import PUBLIC_MODULES


def library_names(tree):
    """Yield the module and the name of everything that a file takes from actorkit."""
    for node in ast.walk(tree):
        match node:
            case ast.ImportFrom(module=str(module)) if module.partition(".")[0] == "actorkit":
                yield from ((module, each.name) for each in node.names)
            case ast.Import():
                yield from (each.name.rpartition(".")[::2] for each in node.names if each.name.startswith("actorkit."))
            case ast.Attribute(value=ast.Name(id="actorkit")):
                yield "actorkit", node.attr


def is_public(module, name):
    return f"{module}.{name}" in PUBLIC_MODULES or (module in PUBLIC_MODULES and name in import_module(module).__all__)


def test_the_service_imports_only_public_names():
    files = (PROJECT / "examples" / "capacity_service").rglob("*.py")
    used = {each for file in files for each in library_names(ast.parse(file.read_text()))}
    assert ("actorkit.http", "configure_routes") in used
    assert [each for each in sorted(used) if not is_public(*each)] == []


def test_the_service_reads_no_file_of_a_private_package():
    files = (PROJECT / "examples" / "capacity_service").rglob("*.py")
    assert [file.name for file in files if "actorkit._" in file.read_text()] == []
