"""An error that no retry can cure holds the run at once."""

import asyncio
from contextvars import Context
from io import BytesIO, TextIOWrapper

import pytest
import structlog

from actorkit import (
    ActorSystem,
    Event,
    HoldRun,
    PersistentActor,
    Run,
    RunCancelled,
    Sealed,
    State,
    StepFailed,
    Vault,
    Worker,
    Workers,
    applies,
    command,
    dependency,
    inject,
    progress,
    publish,
    query,
    step,
    step_attempt,
    step_hook,
    step_key,
    workflow,
)
from actorkit._base.ids import PersistenceId
from actorkit.errors import InvalidId, SubjectErased, ValueTooLarge, VaultError
from actorkit.workflow.storage.calls import run_call
from actorkit.workflow.storage.entity import RunEntity
from tests.workflow.kit import act, effects, no_effects, reaches, take_back

pytestmark = pytest.mark.thorough

__all__ = ["no_effects"]


async def raises(error):
    raise error


@dependency
def never_yields():
    yield from ()


async def go_wrong(how):
    effects.append(how)
    if "fixed" in effects:
        return
    match how:
        case "asks":
            raise HoldRun("The API key was revoked.")
        case "erased":
            raise SubjectErased("gone")
        case "wrapped":
            raise RuntimeError("no export") from ValueTooLarge("2 MB")
        case "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(raises(InvalidId("empty")))
        case "large part":
            publish(bytes(100_000))
        case "huge number":
            publish(1 << 70)
        case "latin-1 progress":
            progress(b"caf\xe9.jpg".decode(errors="surrogateescape"))
        case "circular progress":
            circle = []
            circle.append(circle)
            progress(circle)
        case "no context":
            Context().run(step_attempt)
        case "no key":
            Context().run(step_key)
        case "no yield":
            await never_yields.get()
        case "bad channel":
            publish(1, channel="\n")
        case "many parts":
            for _ in range(300):
                publish(bytes(60_000))
        case "vault down":
            raise VaultError("unreachable")
        case "not open yet":
            ActorSystem().get(going_wrong, "other")
        case "wrong url":
            await vault.get()
        case "own cause":
            error = OSError("down")
            raise error from error


@workflow(name="incurable-any")
async def going_wrong(run: Run, how: str, attempts: int | None = None) -> None:
    await run.do(act("first"), undo=take_back("first"))
    await run.step("wrong", lambda: go_wrong(how), attempts=attempts)


INCURABLE = {
    "erased": "SubjectErased: gone",
    "wrapped": "ValueTooLarge: 2 MB",
    "group": "InvalidId: empty",
    "wrong url": "ConfigurationError",
    "large part": "Split it",
    "huge number": "64 bits",
    "latin-1 progress": "os.fsencode",
    "circular progress": "progress of step wrong",
    "no context": "step_attempt",
    "no key": "step_key",
    "no yield": "dependency never_yields must yield",
    "bad channel": "cannot name a channel",
    "many parts": "split the step",
}


@pytest.mark.parametrize(("how", "text"), [*INCURABLE.items(), ("asks", "HoldRun: The API key was revoked.")])
async def test_the_run_is_held_after_one_attempt_and_goes_on_when_retried(actor_system, how, text):
    system = await actor_system()
    run = system.get(going_wrong, "r")
    await run.start(how)
    await asyncio.sleep(1000)
    status = await run.status()
    assert (status.phase, status.step, effects) == ("held", "wrong", ["first", how])
    assert "wrong#1" in status.why
    assert text in status.why
    effects.append("fixed")
    await run_call(system.region, PersistenceId("incurable-any", "r"), RunEntity.resume)
    await run.result()
    assert effects == ["first", how, "fixed", how]


@pytest.mark.parametrize(("how", "text"), INCURABLE.items())
async def test_a_step_with_attempts_fails_at_once_as_it_would_have_in_the_end(actor_system, how, text):
    with pytest.raises(StepFailed, match=text):
        await (await actor_system()).get(going_wrong, "r")(how, 5)
    assert effects == ["first", how, "not first"]


async def test_hold_run_overrides_attempts_and_the_run_can_be_cancelled(actor_system):
    run = (await actor_system()).get(going_wrong, "r")
    await run.start("asks", 5)
    await reaches(run, "held")
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
    assert effects == ["first", "asks", "not first"]


@pytest.mark.parametrize("how", ["vault down", "not open yet", "own cause"])
async def test_other_errors_are_retried(actor_system, how):
    with pytest.raises(StepFailed, match="failed 3 times"):
        await (await actor_system()).get(going_wrong, "r")(how, 3)


@step(name="incurable-pooled", on=Workers("incurable"))
async def pooled(how: str) -> None:
    await go_wrong(how)


@pytest.mark.parametrize(("how", "text"), INCURABLE.items())
async def test_a_step_on_a_worker_is_held_alike(actor_system, how, text):
    system = await actor_system()
    async with Worker(system, {"incurable": 1}, grace_s=0):
        await system.get(pooled, "r").start(how)
        status = await reaches(system.get(pooled, "r"), "held")
    assert text.replace("step wrong", "step incurable-pooled") in status.why
    assert effects == [how]


@step(name="incurable-unprintable", on=Workers("incurable-unprintable"), attempts=2)
async def unprintable() -> None:
    raise OSError(b"caf\xe9.jpg".decode(errors="surrogateescape"))


async def test_a_worker_reports_an_error_that_its_log_cannot_encode(actor_system):
    system, before = await actor_system(), structlog.get_config()
    stream = TextIOWrapper(BytesIO(), encoding="utf-8")
    structlog.configure(
        processors=[structlog.dev.ConsoleRenderer(exception_formatter=structlog.dev.plain_traceback)],
        logger_factory=structlog.PrintLoggerFactory(stream),
    )
    try:
        async with Worker(system, {"incurable-unprintable": 1}, grace_s=0), asyncio.timeout(100):
            with pytest.raises(StepFailed, match="OSError: caf"):
                await system.get(unprintable, "r")()
    finally:
        structlog.configure(**before)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("yields", [0, 2])
async def test_a_hook_that_does_not_yield_once_holds_the_run(actor_system, is_async, yields):
    def plain_hook(attempt):
        for _ in range(yields):
            yield

    async def async_hook(attempt):
        for _ in range(yields):
            yield

    run, hook = (await actor_system()).get(act, "r"), step_hook(async_hook if is_async else plain_hook)
    try:
        await run.start("once")
        assert "_hook must yield exactly once" in (await reaches(run, "held")).why
    finally:
        hook.remove()
    assert effects == ["once"] * bool(yields)


class Padded(Event):
    padding: bytes


class Nothing(State):
    @applies(Padded)
    def pad(self, _: Padded) -> None: ...


class Bulky(PersistentActor[Nothing, Padded]):
    @command
    def write(self) -> None:
        effects.append("write")
        self.emit(Padded(bytes(2_000_000)))

    @query
    def read(self) -> bytes:
        effects.append("read")
        return bytes(2_000_000)


@workflow(name="incurable-bulky")
async def bulky(run: Run, handler: str) -> None:
    await getattr(run.get(Bulky, "b"), handler)()


@pytest.mark.parametrize("handler", ["write", "read"])
async def test_an_oversized_event_or_reply_holds_the_run_on_any_node(simulated_cluster, handler):
    cluster = await simulated_cluster(Bulky, bulky.runs, nodes=2)
    cluster.allow_errors("workflow.held|entity.handler_failed")
    for number in range(6):
        run = cluster.get(bulky, str(number))
        await run.start(handler)
        assert "too large" in (await reaches(run, "held")).why
    assert effects == [handler] * 6


@dependency
def vault() -> Vault:
    return Vault("keys.db")


@step(name="incurable-seal")
async def seal(keys: Vault = inject(vault)) -> Sealed[str]:
    return await keys.seal("ann", "1 Example Road")


@step(name="incurable-open")
async def unseal(value: Sealed[str], keys: Vault = inject(vault)) -> None:
    await keys.open(value)


@workflow(name="incurable-vault")
async def with_vault(run: Run, value: Sealed[str] | None) -> None:
    await (seal() if value is None else unseal(value))


async def test_an_erased_subject_and_a_value_of_another_vault_hold_the_run(tmp_path):
    async with (
        Vault(f"sqlite:///{tmp_path}/keys.db") as keys,
        Vault(f"sqlite:///{tmp_path}/other.db") as other,
        ActorSystem(dependencies=[vault.override(keys)]) as system,
    ):
        await keys.seal("ann", "x")
        await keys.erase("ann")
        for value, error in (None, "SubjectErased"), (await other.seal("bob", "x"), "SealedValueInvalid"):
            await system.get(with_vault, error).start(value)
            assert error in (await reaches(system.get(with_vault, error), "held")).why
