"""The modules of earlier releases that have no file in this release, and the import hook that serves them."""

from __future__ import annotations

from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final, cast

from actorkit._util.deprecation import DeprecatedName, RemovedName, deprecated_names, removal_message
from actorkit.cluster.retired import DEPRECATED_EVENTS, MEMBERSHIP_ADVICE
from actorkit.persistence.deprecated_declarations import INSTEAD_OF_WAITING


def _moved_to(module: str, *names: str, since: str = "0.2.0", advice: str = "") -> dict[str, DeprecatedName]:
    return {name: DeprecatedName(f"{module}:{name}", since, advice) for name in names}


OLD_MODULES: Final[dict[str, dict[str, DeprecatedName] | RemovedName]] = {
    "actorkit.actor.context": _moved_to("actorkit.actor", "ActorContext"),
    "actorkit.actor.stash": _moved_to("actorkit.actor", "StashFull"),
    "actorkit.actor.turn": RemovedName(
        "0.1.1", "actors have no turns; use self.context, and actorkit.logs.add_context for log fields"
    ),
    "actorkit.actor.watch": _moved_to("actorkit.actor", "Signal", "Terminated"),
    "actorkit.cluster.events": DEPRECATED_EVENTS,
    "actorkit.gateway": RemovedName(
        "0.1.1",
        "serve HTTP with aiohttp or FastAPI, turn errors into responses with actorkit.problems.Problem, and get "
        "health checks and metrics from ActorSystem(operations=...)",
    ),
    "actorkit.persistence.async_handler": RemovedName("0.1.1", INSTEAD_OF_WAITING),
    "actorkit.persistence.past": _moved_to("actorkit", "Past"),
    "actorkit.readmodel.derived": _moved_to("actorkit.readmodel", "Derived"),
    "actorkit.readmodel.entry": _moved_to("actorkit.readmodel", "Entry"),
    # Pickles of 0.5.0 name these five modules.
    "actorkit.persistence.stream_starts": _moved_to("actorkit", "Deleted", since="0.6.0"),
    "actorkit.projection.health": _moved_to("actorkit.projection", "ProjectionStopped", since="0.6.0"),
    "actorkit.readmodel.index": _moved_to("actorkit.readmodel", "Entry", "Found", since="0.6.0"),
    "actorkit.readmodel.live_pages": _moved_to("actorkit.readmodel", "LivePage", since="0.6.0"),
    "actorkit.readmodel.pages": _moved_to("actorkit.readmodel", "Page", since="0.6.0"),
    "actorkit.sharding.singletons": _moved_to(
        "actorkit._compat.singletons", "SINGLETON_ID", advice='use the id "singleton"'
    ),
    "actorkit.testing.checkers.violation": _moved_to("actorkit.testing.checkers", "Violation"),
    "actorkit.testing.journal_lease_spec": RemovedName(
        "0.1.1", "implement actorkit.journal.protocols.Store, and test it with actorkit.testing.journal_spec"
    ),
    "actorkit.tracing": _moved_to("actorkit.ids", "Trace"),
    "actorkit.wire.settings": _moved_to("actorkit.wire", "WireSettings"),
    "actorkit.workflow.history": {
        **_moved_to("actorkit.workflow.events", "Began", "Ended", since="0.3.0"),
        **_moved_to(
            "actorkit.workflow.model.state", "Phase", since="0.3.0", advice='write a phase as a string, like "held"'
        ),
        **_moved_to(
            "actorkit.workflow.model.messages",
            "RunStatus",
            since="0.3.0",
            advice="use the result of RunReference.status() without naming its class",
        ),
    },
    **{
        f"actorkit.cluster.{name}": RemovedName("0.1.1", MEMBERSHIP_ADVICE)
        for name in ("downing", "downing_lease", "failure_detector", "gossip", "joining", "messenger", "seeds")
    },
}
"""Each module with its deprecated names, or with the advice for a module that could not be kept."""


class OldModuleFinder:
    """Finds and loads the modules in ``OLD_MODULES``. It comes last in ``sys.meta_path``, so a real module wins.

    It does not derive from the classes of ``importlib.abc``, because that module is slow to import.
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, cast("Any", self)) if fullname in OLD_MODULES else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Leave the creation of the module to the import system."""

    def exec_module(self, module: ModuleType) -> None:
        name, names = module.__name__, OLD_MODULES[module.__name__]
        if isinstance(names, RemovedName):
            # "from package import module" would replace the message of a ModuleNotFoundError.
            raise ImportError(removal_message(f"The module {name}", since=names.since, advice=names.advice), name=name)
        vars(module).update(__all__=list(names), __getattr__=deprecated_names(name, names))
