"""Selects the views that get checkpoints: those whose values follow from their identity and the events alone."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import cached_property

import structlog

from actorkit.persistence.declaration import EntityType
from actorkit.persistence.state_code import may_change_without_events, uses_other_packages
from actorkit.readmodel.tables import Tables
from actorkit.serialization.view_inputs import ViewInputs

_log = structlog.get_logger("actorkit.readmodel")


class CheckpointViews:
    """Names views by their key prefixes. It inspects the handlers on first use, which a small journal avoids."""

    def __init__(self, types: Iterable[EntityType], tables: Tables, findings: Collection[str]) -> None:
        """``findings`` is a live collection of the views in which the audit has found a wrong value."""
        # If retention removes a stream with its deletion, the log cannot show that a stored value is outdated.
        self._types = [each for each in types if each.cls.__keep__ is None or each.cls.__keeps_deletion__]
        self._tables = tables
        self._findings = findings
        self._earlier_strays = {table.prefix: table.published.strays for table in tables}
        self.by_type = {each.name: {tables.prefix(each.name, name) for name in each.published} for each in self._types}

    def unfit_to_load(self) -> set[str]:
        """Return the views for which this node may compute other values than their identity stands for."""
        return {prefix for prefix, inputs in self._inputs.items() if inputs.uncovered or inputs.have_changed()}

    def strayed(self) -> set[str]:
        """Return the views of which this node has computed a value under another setting, however briefly."""
        return {table.prefix for table in self._tables if table.published.strays > self._earlier_strays[table.prefix]}

    def unfit_to_store(self) -> set[str]:
        """Return those views, and the views whose live values may differ from a replay."""
        unfit = self.unfit_to_load().union(self._findings, self.strayed())
        for entity_type in self._types:
            if may_change_without_events(entity_type) or uses_other_packages(entity_type):
                unfit |= self.by_type[entity_type.name]
        return unfit

    def without(self, unfit: set[str]) -> tuple[str, ...]:
        """Return the views of the types that have no unfit one. A replay computes all views of a type anyway."""
        return tuple(sorted(view for views in self.by_type.values() if not views & unfit for view in views))

    def log_unused(self, views: set[str]) -> None:
        for view in sorted(views & self._inputs.keys()):
            why = "A node has seen a changed variable, a wrong value, or a handler that may change the state."
            if self._inputs[view].uncovered:
                why = f"The view's code uses {self._inputs[view].uncovered}."
            _log.info("readmodel.checkpoint_unused", view=view.partition("@")[0], why=why)

    @cached_property
    def _inputs(self) -> dict[str, ViewInputs]:
        return {table.prefix: table.published.inputs() for table in self._tables}
