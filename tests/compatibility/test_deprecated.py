"""Deprecated names work and warn at the user's line; removed ones name their replacement."""

import asyncio
import importlib
import inspect
import re
import typing
from datetime import timedelta

import msgspec
import pytest
from structlog.testing import capture_logs

import actorkit
from actorkit import Actor, Event, HandlerFailed, PersistentActor, Rejected, State, SystemSettings, applies, command
from actorkit._compat.modules import OLD_MODULES
from actorkit._retired_settings import retired_defaults
from actorkit._util import deprecation
from actorkit._util.deprecation import RemovedName
from actorkit.actor import ActorRef, ActorRuntime, Timers
from actorkit.cluster import Cluster, Member, Status
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.protocols import ShardStatus
from actorkit.journal.sqlite import SqliteJournal
from actorkit.journal.urls import journal_from_url
from actorkit.testing import Probe, given
from actorkit.testing.checkers import History

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
    pytest.mark.each_python,
    pytest.mark.compiled,
]


class Rung(Event):
    pass


class Rings(State):
    count: int = 0

    @applies(Rung)
    def rung(self, event: Rung) -> None:
        self.count += 1


with pytest.warns(DeprecationWarning, match="async def|hides PersistentActor.get"):

    class Bell(PersistentActor[Rings, Rung], name="compatibility.bell"):
        listener = None

        @command
        async def ring(self, times: int = 1) -> int:
            await asyncio.sleep(0)
            self.emit(*[Rung()] * times)
            return self.state.count

        @actorkit.query
        async def get(self) -> int:
            return self.state.count

        @command
        async def wait(self, for_another: bool) -> None:
            self.emit(Rung())
            await (self.context.system.get(Bell, "other").ring() if for_another else asyncio.sleep(1))

        @command
        def set(self, repeat: bool) -> None:
            (self.context.every if repeat else self.context.once)("bell", 10.0, Bell.ring, times=2)

        @command
        def started(self) -> None:
            self.emit(Rung())

        @command
        def silence(self) -> None:
            self.context.cancel("bell")

        @command
        def nag(self) -> None:
            self.context.every("nag", 10.0, Bell.ring_if_odd)

        @command(name="formerly_odd")
        def ring_if_odd(self) -> None:
            if self.state.count % 2 == 0:
                raise Rejected("even")
            self.emit(Rung())

        @command
        def announce(self, emit: bool, reject: bool) -> None:
            self.listener.tell((emit, reject))
            if emit:
                self.emit(Rung())
            if reject:
                raise Rejected("no")


with pytest.warns(DeprecationWarning, match="hides PersistentActor"):

    class Tower(PersistentActor[Rings, Rung], name="compatibility.tower"):
        @actorkit.query
        def get(self) -> int:
            return self.state.count

        @command
        def send(self, times: int) -> None:
            self.emit(*[Rung()] * times)

        @command
        def remind(self, text: str) -> None:
            self.send(self.get(Bell, "b").ring(2))
            self.remind(text, call=self.send(3), after=timedelta(seconds=10))


async def test_a_handler_with_a_reserved_name_leaves_the_member_usable_and_is_logged(actor_system):
    with capture_logs() as lines:
        system = await actor_system(Tower)
        await system.get(Tower, "t").remind("later")
    await asyncio.sleep(20)
    assert await system.get(Bell, "b").get() == 2
    assert await system.get(Tower, "t").get() == 3
    logged = {line["type"]: line["names"] for line in lines if line["event"] == "entity.hides_members"}
    assert logged["compatibility.tower"] == ["get", "remind", "send"]


class Invoice(msgspec.Struct):
    number: int

    def reference(self) -> str:
        return f"invoice-{self.number}"


with pytest.warns(DeprecationWarning, match="hides PersistentActor.send"):

    class Biller(PersistentActor[Rings, Rung], name="compatibility.biller"):
        @command
        def send(self, invoice: Invoice) -> None:
            self.emit(*[Rung()] * invoice.number)

        @command
        def plan(self, invoice: Invoice) -> None:
            self.remind(invoice.reference(), self.send(invoice), after=timedelta(seconds=10))

        @actorkit.query
        def count(self) -> int:
            return self.state.count


async def test_a_handler_with_a_reserved_name_gets_data_that_has_a_method_named_reference(actor_system):
    biller = (await actor_system(Biller)).get(Biller, "b")
    await biller.plan(Invoice(2))
    await asyncio.sleep(20)
    assert await biller.count() == 2


@pytest.mark.parametrize("for_another", [True, False])
async def test_a_handler_that_waits_fails_names_the_replacement_and_keeps_nothing(actor_system, for_another):
    system = await actor_system(Bell)
    with pytest.raises(HandlerFailed, match=r"no longer supported.*self\.send.*@workflow"):
        await system.get(Bell, "b").wait(for_another)
    assert [await system.get(Bell, id).get() for id in ("b", "other")] == [0, 0]


@pytest.mark.parametrize(("repeat", "rings"), [(False, 2), (True, 6)])
async def test_timers_fire_until_they_are_cancelled(actor_system, repeat, rings):
    bell = (await actor_system(Bell)).get(Bell, "b")
    with pytest.warns(DeprecationWarning, match=r"self\.remind") as caught:
        await bell.set(repeat)
    assert {warning.filename for warning in caught} == {__file__}
    await asyncio.sleep(35)
    await bell.silence()
    await asyncio.sleep(100)
    assert await bell.get() == rings


async def test_a_repeating_timer_outlives_rejections_and_a_restart(actor_system):
    system = await actor_system(Bell)
    await system.get(Bell, "b").nag()
    await asyncio.sleep(25)
    await system.stop()
    bell = (await actor_system(Bell, journal=system.store)).get(Bell, "b")
    assert await bell.ring() == 1
    await asyncio.sleep(10)
    assert await bell.get() == 2


def test_the_former_timer_expectations_work():
    timer = given(Bell).when(lambda bell: bell.set(True)).starts_timer("bell", 10)
    twice = timer.and_when_timer("bell").replies(2).and_when_timer("bell").replies(4)
    twice.and_when(lambda bell: bell.silence()).cancels_timer("bell")
    with pytest.raises(AssertionError, match="expected the reminder"):
        timer.starts_timer("bell", 11)
    with pytest.raises(AttributeError, match=r"\.sends\("):
        given(Bell).calling(Bell, "b", None)


@pytest.mark.parametrize("emit", [True, False])
async def test_a_plain_actor_is_told_only_by_commands_that_succeed(actor_system, monkeypatch, emit):
    system = await actor_system(Bell)
    probe = Probe.spawn(system)
    monkeypatch.setattr(Bell, "listener", probe.ref)
    with pytest.raises(Rejected):
        await system.get(Bell, "b").announce(emit, True)
    await system.get(Bell, "b").announce(emit, False)
    await probe.expect((emit, False), within_s=1)
    await probe.expect_nothing(for_s=5)


async def test_a_message_is_asked_with_its_key(actor_system):
    system = await actor_system(Bell)
    message = actorkit.Message("compatibility.bell", "b", "ring", msgspec.msgpack.encode([3]), key="k")
    assert [await system.ask(message), await system.ask(message)] == [3, 3]


async def test_restarting_runs_instead_of_stopped_before_a_restart(actor_system):
    seen = []

    class Fragile(Actor[int]):
        def receive(self, message):
            return 1 // message

        def restarting(self, error):
            seen.append(type(error))

        def stopped(self):
            seen.append("stopped")

    system = await actor_system()
    ref = system.spawn(Fragile)
    ref.tell(0)
    assert await ref.ask(1) == 1
    await system.stop()
    assert seen == [ZeroDivisionError, "stopped"]


@pytest.mark.slow
async def test_a_singleton_is_started_again_by_the_node_that_takes_it_over(tmp_path):
    first, second = (actorkit.ActorSystem(f"sqlite:///{tmp_path}/j.db", shards=1, singletons=[Bell]) for _ in range(2))
    async with first:
        assert await first.singleton(Bell).get() == 1
        async with second:
            assert await second.singleton(Bell).get() >= 2
            await second.served()
            await first.stop()
            async with asyncio.timeout(30):
                while await second.singleton(Bell).get() < 3:
                    await asyncio.sleep(0.01)


async def test_a_cluster_node_becomes_the_current_arguments():
    node = actorkit.ClusterNode(remoting="127.0.0.1:0", secret="s", roles=("web",), weight=0, labels={"a": "b"})
    async with actorkit.ActorSystem(cluster=node, on_downed=print) as system:
        [member] = system.members
        assert (member.roles, member.owns, member.labels["a"], member.gone) == (("web",), False, "b", False)


@pytest.mark.parametrize("part", ["cluster", "persistence", "readmodel", "sharding"])
def test_retired_settings_are_accepted_with_a_warning(part):
    settings = getattr(SystemSettings(), part)
    assert retired_defaults(type(settings))
    for name in retired_defaults(type(settings)):
        with pytest.warns(DeprecationWarning, match=rf"Settings\.{name} .*ignored.* 0\.2\.0") as caught:
            msgspec.structs.replace(settings, **{name: 12345})
        assert caught[0].filename == __file__


DEPRECATED_NAMES = {
    "actorkit": "ClusterEvent ClusterNode Message",
    "actorkit.cluster": " ".join(["Reachability", *OLD_MODULES["actorkit.cluster.events"]]),
    "actorkit.cluster.member": "Reachability",
    "actorkit.cluster.settings": "DowningSettings GossipSettings JoiningSettings ProbeSettings SuspicionSettings",
    "actorkit.config": "ClusterNode",
    "actorkit.errors": "CallCycle CallingOutAfterEmit",
    "actorkit.logs": "turn_fields",
    "actorkit.persistence.calls": "Message",
    "actorkit.testing": "Outcome",
    "actorkit.testing.checkers": "check_growth",
    "actorkit.testing.faulty_journal": "Fault",
    "actorkit.testing.given": "Outcome",
    **{module: " ".join(names) for module, names in OLD_MODULES.items() if not isinstance(names, RemovedName)},
}
DEPRECATED_LATER = {
    "actorkit.workflow.history": "0.3.0",
    "actorkit.persistence.stream_starts": "0.6.0",
    "actorkit.projection.health": "0.6.0",
    "actorkit.readmodel.index": "0.6.0",
    "actorkit.readmodel.live_pages": "0.6.0",
    "actorkit.readmodel.pages": "0.6.0",
}
REMOVED_NAMES = {
    "actorkit.actor": "Turn current_turn Deadlines Expirable",
    "actorkit.cluster": "DowningLease JournalDowningLease MESSAGES Messenger Sender",
    "actorkit.cluster.member": "ACCUSERS_MAX Change TRANSITIONS after merge objection of_another_store",
    "actorkit.journal.protocols": "CursorStore LeaseStore",
    "actorkit.logs": "LogFields",
    "actorkit.testing": "Calling",
    "actorkit.testing.given": "Calling",
}
REMOVED_MEMBERS = {
    Actor: "new_turn",
    ActorRef: "cell",
    ActorRuntime: "forget variables",
    actorkit.ActorSystem: "singletons",
    Cluster: "downed event_counts events join majority peer_connected peer_lost sent unsent",
    Member: "accusers gone_s store version",
    MemoryJournal: "claim identity load_cursor renew save_cursor",
    ShardStatus: "remaining_s",
    SqliteJournal: "claim identity load_cursor renew save_cursor",
    Timers: "is_stale take",
}


@pytest.mark.parametrize("module", DEPRECATED_NAMES)
def test_a_deprecated_name_warns_at_the_import_and_names_the_version(module):
    since = DEPRECATED_LATER.get(module, "0.2.0")
    for name in DEPRECATED_NAMES[module].split():
        with pytest.warns(DeprecationWarning, match=rf"{module}\.{name} .* {since}") as caught:
            exec(compile(f"from {module} import {name}", "user.py", "exec"), {})
        assert {warning.filename for warning in caught} == {"user.py"}


@actorkit.workflow
async def ring_once(run: actorkit.Run) -> None:
    await run.get(Bell, "b").ring()


async def test_the_status_of_a_run_has_the_types_that_release_0_1_1_named(actor_system):
    from actorkit.workflow.history import Phase, RunStatus

    run = (await actor_system()).get(ring_once, "r")
    await run()
    status = await run.status()
    assert isinstance(status, RunStatus)
    assert status.phase == Phase.DONE


@pytest.mark.parametrize("module", REMOVED_NAMES)
def test_a_removed_name_fails_at_the_import_and_names_the_version(module):
    for name in REMOVED_NAMES[module].split():
        with pytest.raises(ImportError, match=rf"{module}\.{name} .* 0\.1\.1"):
            exec(f"from {module} import {name}", {})


def test_a_removed_module_names_its_replacement():
    for module, removed in OLD_MODULES.items():
        if isinstance(removed, RemovedName):
            with pytest.raises(ImportError, match=re.escape(removed.advice)):
                importlib.import_module(module)


@pytest.mark.parametrize("cls", REMOVED_MEMBERS)
def test_a_removed_member_names_itself_and_the_version(cls):
    for name in REMOVED_MEMBERS[cls].split():
        with pytest.raises(AttributeError, match=rf"^{cls.__name__}\.{name} .* 0\.1\.1"):
            getattr(cls, name)


@pytest.mark.parametrize(
    "use",
    [
        lambda: isinstance(MemoryJournal(clock=None), MemoryJournal),
        lambda: isinstance(SqliteJournal("never-opened.db", clock=None), SqliteJournal),
        lambda: isinstance(journal_from_url("memory://", clock=None), MemoryJournal),
        lambda: Status.LEFT > Status.LEAVING,
        lambda: Status.UP.gone is False,
        lambda: History.merged([History(()), History(())]) == History(()),
        lambda: Rejected.rebuild("rejected", "sold out", {"left": 0}).details == {"left": 0},
    ],
)
def test_a_deprecated_argument_or_member_works_and_warns_once(use):
    with pytest.warns(DeprecationWarning, match=r"0\.2\.0") as caught:
        assert use()
    assert [warning.filename for warning in caught] == [__file__]


async def test_courier_is_the_relay(actor_system):
    system = await actor_system()
    with pytest.warns(DeprecationWarning, match=r"ActorSystem\.relay.* 0\.3\.0"):
        assert system.courier is system.relay


@pytest.mark.filterwarnings("error::DeprecationWarning")
async def test_inspecting_a_system_does_not_warn(actor_system):
    system = await actor_system()
    assert dict(inspect.getmembers(system))["relay"] is system.relay


def test_the_annotations_of_public_methods_can_be_resolved():
    assert typing.get_type_hints(actorkit.ActorSystem.runs)["return"].__name__ == "RunListing"
    assert "RunStatus" in str(typing.get_type_hints(actorkit.RunReference.status)["return"])


async def test_a_context_leads_to_its_runtime(actor_system):
    class Curious(Actor[None]):
        def receive(self, message):
            return self.context.system

    system = await actor_system()
    assert await system.spawn(Curious).ask(None) is system.runtime


@pytest.mark.parametrize("cls", [*REMOVED_MEMBERS, Rejected, History])
@pytest.mark.short_lease  # The long lease replaces ActorSystem.start.
def test_a_class_has_only_methods_that_its_source_shows(cls):
    source = inspect.getsource(cls)
    for name, member in vars(cls).items():
        function = getattr(member, "fget", None) or getattr(member, "__func__", member)
        if inspect.isfunction(function) and f"\n    {name} = " not in source:
            assert inspect.getsourcefile(inspect.unwrap(function)) == inspect.getsourcefile(cls)
            assert function.__code__.co_filename in (inspect.getsourcefile(cls), deprecation.__file__)
