"""Alembic loads the plugin by itself, and its autogenerate leaves the table of outcomes alone."""

import subprocess
import sys
from pathlib import Path

import pytest

from actorkit.sql import CREATE_STATEMENTS
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.slow

AUTOGENERATE = """
import sys
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import Column, MetaData, Table, Text, create_engine

with create_engine("sqlite://").begin() as connection:
    for statement in sys.argv[1:]:
        connection.exec_driver_sql(statement)
    for declared in ("orders", "actorkit_step_outcomes"):
        models = Table(declared, MetaData(), Column("note", Text)).metadata
        changes = compare_metadata(MigrationContext.configure(connection), models)
        print(sorted({change[0] for change in changes}), [each[1].name for each in changes if "table" in each[0]])
print("actorkit" in sys.modules)
"""


def test_autogenerate_leaves_the_table_unless_the_models_declare_it():
    command = [sys.executable, "-c", AUTOGENERATE, *CREATE_STATEMENTS, "CREATE TABLE carts (id INT)"]
    done = subprocess.run(command, cwd=Path(__file__).parent, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.stdout.splitlines() == [
        "['add_table', 'remove_table'] ['orders', 'carts']",
        "['add_column', 'remove_column', 'remove_index', 'remove_table'] ['carts']",
        "False",
    ], done.stderr
