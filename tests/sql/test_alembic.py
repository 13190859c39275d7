"""The plugin for Alembic, with stand-ins for Alembic's context and operations."""

import tomllib
from importlib.metadata import EntryPoint
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
from sqlalchemy import MetaData, Table

from actorkit.sql.with_alembic import keep_table


@pytest.mark.parametrize(("declared", "left"), [("orders", 1), ("actorkit_step_outcomes", 2)])
def test_autogenerate_leaves_the_table_unless_the_models_declare_it(declared, left):
    context = SimpleNamespace(table_key_to_table={declared: Table(declared, MetaData())})
    operations = [SimpleNamespace(table_name=name) for name in ("carts", "actorkit_step_outcomes")]
    upgrade = SimpleNamespace(ops=operations)
    keep_table(context, upgrade)
    assert upgrade.ops == operations[:left]


def test_the_entry_point_is_both_a_module_and_a_collection_of_modules():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    [(name, value)] = project["entry-points"]["alembic.plugins"].items()
    plugin = EntryPoint(name, value, "alembic.plugins").load()
    assert isinstance(plugin, ModuleType)
    assert list(plugin) == [plugin]
