"""A plugin that Alembic loads by itself. It keeps autogenerate from dropping the table of step outcomes.

It is outside the package, so that Alembic starts without importing actorkit.
"""

from collections.abc import Iterator
from types import ModuleType
from typing import Any, Final

lazy from alembic.util import DispatchPriority

_TABLE: Final = "actorkit_step_outcomes"


class _Plugin(ModuleType):
    """Alembic expects a module. Its first releases with plugins expect a collection of modules."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self

    def setup(self, plugin: Any) -> None:
        plugin.add_autogenerate_comparator(keep_table, "autogenerate", priority=DispatchPriority.LAST)


def keep_table(context: Any, upgrade: Any) -> None:
    """Remove the operations on the table from a migration, unless the application's models declare the table."""
    if not any(table.name == _TABLE for table in context.table_key_to_table.values()):
        upgrade.ops = [each for each in upgrade.ops if getattr(each, "table_name", "") != _TABLE]


PLUGIN: Final = _Plugin(__name__)
