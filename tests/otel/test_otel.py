"""`actorkit.otel` with the real SDK."""

import asyncio
import gc
import subprocess
import sys

import httpx
import msgspec
import pytest
from opentelemetry import trace as otel
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ParentBased
from opentelemetry.trace import SpanKind, StatusCode

from actorkit import ActorSystem, HandlerFailed, Rejected, Run, Transaction, atomically, context, step, workflow
from actorkit.errors import ConfigurationError
from actorkit.otel import instrument, uninstrument
from actorkit.persistence.records import decode_metadata
from actorkit.projection import AtLeastOnce, Cause, Projections, on
from tests.otel.app import OtelPaid, OtelTill, OtelTotals, current_span_name, otel_charge, otel_settle
from tests.otel.recording import Spans
from tests.support.waiting import until
from tests.workflow.kit import settings

TRACE_ID = "0af7651916cd43dd8448eb211c80319c"


class OtelGo(msgspec.Struct):
    pass


attempts = []


@step
async def otel_flaky() -> None:
    attempts.append(1)
    if len(attempts) == 1:
        raise ConnectionError("try again")


@workflow
async def otel_approve(run: Run) -> str:
    await otel_flaky()
    await run.get(OtelTill, "bank").pay(5)
    await run.wait(OtelGo)
    return await otel_charge()


own_tracer = otel.NoOpTracer()


async def otel_fetch() -> None:
    with own_tracer.start_as_current_span("fetch"):
        pass


@workflow
async def otel_own_spans(run: Run) -> None:
    with own_tracer.start_as_current_span("before"):
        await otel_charge()
    await run.wait(OtelGo)
    with own_tracer.start_as_current_span("after"):
        pass
    await run.step("closure", otel_fetch)


@step
async def otel_forever() -> None:
    attempts.append(1)
    await asyncio.Event().wait()


@workflow
async def otel_interrupted(run: Run) -> None:
    await otel_charge()
    with own_tracer.start_as_current_span("waiting"):
        await otel_forever()


@workflow
async def otel_split(run: Run) -> None:
    await run.wait(OtelGo)
    await run.atomically(run.get(OtelTill, "a").pay(1), run.get(OtelTill, "b").pay(1))


@pytest.fixture
def spans():
    attempts.clear()
    yield Spans()
    uninstrument()


@pytest.fixture
async def node(spans):
    async with ActorSystem(shards=2) as system:
        yield system


async def stored_parents(system, till):
    records = await system.store.read_stream(f"OtelTill/{till}", after=0, limit=1000)
    return [decode_metadata(record.metadata).trace_parent for record in records]


async def test_the_span_of_transact_names_its_result_once(spans, node):
    async def pay(tx: Transaction) -> None:
        tx.add(tx.get(OtelTill, "a").pay(1))

    await node.transact(pay, idempotency_key="k", anchor=node.get(OtelTill, "a"))
    transaction = await spans.one("transaction")
    assert transaction.attributes["actorkit.calls"] == ("OtelTill.pay", "OtelTill.<result>")


async def test_a_transaction_is_one_span_above_its_handlers_on_another_node(spans, tmp_path):
    url = f"sqlite:///{tmp_path}/j.db"
    async with ActorSystem(url, shards=2), ActorSystem(url, owns=False) as web:
        a, b = web.get(OtelTill, "a"), web.get(OtelTill, "b")
        with spans.span("request"):
            replies = await atomically(a.pay(1), b.total(), b.order())
        assert replies[0] == "OtelTill.pay"
        started, transaction = await spans.one("otel_settle.start"), await spans.one("transaction")
        assert spans.path(started) == ["request", "transaction", "OtelTill.order", "otel_settle.start"]
        below = [span for span in spans.all if span.parent and span.parent.span_id == transaction.context.span_id]
        assert sorted(span.name for span in below) == ["OtelTill.order", "OtelTill.pay", "OtelTill.total"]
        assert transaction.attributes["actorkit.entities"] == ("OtelTill/a", "OtelTill/b")
        assert {span.attributes["actorkit.command_id"] for span in below} == {
            transaction.attributes["actorkit.command_id"]
        }


@pytest.mark.parametrize(("cents", "status"), [(0, StatusCode.UNSET), (-1, StatusCode.ERROR)])
async def test_the_span_of_an_aborted_transaction_names_the_call(spans, node, cents, status):
    with pytest.raises((Rejected, HandlerFailed)):
        await atomically(node.get(OtelTill, "a").pay(1), node.get(OtelTill, "b").pay(cents))
    span = await spans.one("transaction")
    assert (span.status.status_code, span.attributes["actorkit.call_index"]) == (status, 1)
    assert ("actorkit.rejection" in span.attributes) == (cents == 0)


async def test_a_transaction_is_sampled_as_a_whole(spans, node):
    instrument(spans.provider, root_ratio=0.5)
    a, b = node.get(OtelTill, "a"), node.get(OtelTill, "b")
    for _ in range(4):
        await atomically(a.pay(1), b.pay(1))
        await atomically(a.total(), b.total())
    await until(lambda: len(spans.named("transaction")) == 2)
    assert sorted(map(spans.path, spans.all)) == [["transaction"]] * 2 + [["transaction", "OtelTill.pay"]] * 4


async def test_a_late_transaction_of_a_run_starts_one_linked_trace(spans, node):
    instrument(spans.provider, link_after_s=0)
    run = node.get(otel_split, "s")
    with spans.span("request"):
        await run.start()
    await run.signal(OtelGo())
    await run.result()
    assert len((await spans.one("transaction")).links) == 1
    assert list(map(spans.path, spans.named("OtelTill.pay"))) == [["transaction", "OtelTill.pay"]] * 2


@pytest.mark.thorough
async def test_a_fastapi_request_is_one_trace_across_nodes_messages_steps_and_projections(spans, tmp_path):
    from fastapi import FastAPI  # noqa: PLC0415
    from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor  # noqa: PLC0415

    url, app = f"sqlite:///{tmp_path}/j.db", FastAPI()

    @app.post("/orders/{id}")
    async def place(id: str):
        with context(user="ann"):
            await web.get(OtelTill, id).order()

    FastAPIInstrumentor.instrument_app(app, tracer_provider=spans.provider)
    async with (
        ActorSystem(url, shards=2) as owner,
        ActorSystem(url, owns=False) as web,
        Projections(owner, f"sqlite:///{tmp_path}/tables.db", [OtelTotals]) as tables,
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client,
    ):
        headers = {"traceparent": f"00-{TRACE_ID}-b7ad6b7169203331-01", "tracestate": "vendor=1"}
        assert (await client.post("/orders/o", headers=headers)).status_code == 200
        await spans.one("OtelTill.pay")
        assert await owner.get(otel_settle, "o").result() == ["step otel_charge", "step otel_blocking"]
        await tables.caught_up(OtelTotals)
        (parent,) = await stored_parents(owner, "o")

    request = await spans.one("POST /orders/{id}")
    assert parent == f"00-{TRACE_ID}-{request.context.span_id:016x}-01"
    assert {f"{span.context.trace_id:032x}" for span in spans.all} == {TRACE_ID}
    assert {span.context.trace_state.get("vendor") for span in spans.all} == {"1"}
    start = [request.name, "OtelTill.order", "otel_settle.start"]
    paths = [spans.path(span) for span in spans.all]
    for path in (
        [request.name, "OtelTill.order", "commit"],
        [*start, "step otel_charge"],
        [*start, "OtelTill.pay", "commit"],
        [request.name, f"project {OtelTotals.table_name}"],
        [*start, f"project {OtelTotals.table_name}"],
    ):
        assert path in paths
    assert (await spans.one("otel_settle.start")).kind == SpanKind.CONSUMER
    pay = (await spans.one("OtelTill.pay")).attributes
    assert (pay["actorkit.entity"], pay["actorkit.context.user"]) == ("OtelTill/bank", "ann")
    assert all(span.status.status_code != StatusCode.ERROR for span in spans.all)


async def test_concurrent_callers_stay_in_their_own_traces(spans, node):
    async def call(n):
        with spans.span(f"request {n}"), context(n=n):
            assert await node.get(OtelTill, "shared").pay(1) == "OtelTill.pay"
            await node.get(otel_settle, f"r{n}")()
            assert current_span_name() == f"request {n}"

    await asyncio.gather(*map(call, range(10)))
    ours = [span for span in spans.all if "actorkit.context.n" in span.attributes]
    assert len(spans.named("step otel_charge")) == 10
    assert all(spans.path(span)[0] == f"request {span.attributes['actorkit.context.n']}" for span in ours)


async def test_a_reminder_starts_a_trace_that_links_to_its_cause(spans, node):
    await node.get(OtelTill, "a").later()
    cause, fired = await spans.one("OtelTill.later"), await spans.one("OtelTill.pay")
    assert (cause.parent, fired.parent) == (None, None)
    assert fired.context.trace_id != cause.context.trace_id
    assert [link.context.span_id for link in fired.links] == [cause.context.span_id]


async def test_a_replay_makes_no_spans_and_a_late_step_links_to_the_start(spans, tmp_path):
    url = f"sqlite:///{tmp_path}/j.db"
    async with ActorSystem(url, shards=2) as system:
        await system.get(otel_approve, "a").start()

        async def waits():
            return (await system.get(otel_approve, "a").status()).phase == "waiting"

        await until(waits)
    tries = [(span.attributes["actorkit.attempt"], span.status.status_code) for span in spans.named("step otel_flaky")]
    assert tries == [(1, StatusCode.ERROR), (2, StatusCode.UNSET)]
    start = await spans.one("otel_approve.start")
    spans.exporter.clear()

    instrument(spans.provider, link_after_s=0)
    async with ActorSystem(url) as system, Projections(system, f"sqlite:///{tmp_path}/t.db", [OtelTotals]) as tables:
        assert await system.get(OtelTill, "bank").total() == 5
        await tables.caught_up(OtelTotals)
        assert spans.all == ()
        await system.get(otel_approve, "a").signal(OtelGo())
        await system.get(otel_approve, "a").result()
    assert sorted(span.name for span in spans.all) == ["commit", "otel_approve.signal", "step otel_charge"]
    late = await spans.one("step otel_charge")
    assert (late.parent, [link.context.span_id for link in late.links]) == (None, [start.context.span_id])


@pytest.mark.parametrize("root_ratio", [0, 1])
async def test_a_replay_drops_the_spans_that_the_workflow_function_makes(spans, tmp_path, monkeypatch, root_ratio):
    monkeypatch.setitem(globals(), "own_tracer", spans.provider.get_tracer("own"))
    instrument(spans.provider, root_ratio=root_ratio)
    url = f"sqlite:///{tmp_path}/j.db"
    async with ActorSystem(url, shards=2) as system:
        await system.get(otel_own_spans, "a").start()

        async def waits():
            return (await system.get(otel_own_spans, "a").status()).phase == "waiting"

        await until(waits)
    async with ActorSystem(url) as system:
        await system.get(otel_own_spans, "a").signal(OtelGo())
        await system.get(otel_own_spans, "a").result()
    start = ["otel_own_spans.start"] * root_ratio
    assert spans.path(await spans.one("step otel_charge")) == [*start, "before", "step otel_charge"]
    assert [spans.path(span) for span in spans.named("before")] == [[*start, "before"]]
    assert spans.path(await spans.one("after")) == [*start, "after"]
    assert spans.path(await spans.one("fetch")) == [*start, *["step closure"] * root_ratio, "fetch"]


async def test_a_step_that_a_restart_interrupts_has_a_span_for_each_attempt(spans, tmp_path, monkeypatch, caplog):
    monkeypatch.setitem(globals(), "own_tracer", spans.provider.get_tracer("own"))
    for count in (1, 2):
        async with ActorSystem(f"sqlite:///{tmp_path}/j.db", shards=2, settings=settings(stop_timeout_s=0)) as system:
            if count == 1:
                await system.get(otel_interrupted, "a").start()

            async def is_running(count=count):
                return len(attempts) == count

            await until(is_running)
    gc.collect()
    tries = spans.named("step otel_forever")
    assert [span.attributes["actorkit.cancelled"] for span in tries] == [True, True]
    assert {spans.path(span)[0] for span in tries} == {"otel_interrupted.start"}
    assert len(spans.named("step otel_charge")) == 1
    assert [record for record in caplog.records if record.name.startswith("opentelemetry")] == []


async def test_a_rejection_is_no_error_and_a_defect_is_one(spans, node):
    with pytest.raises(Rejected):
        await node.get(OtelTill, "a").pay(0)
    with pytest.raises(Rejected):
        await node.get(OtelTill, "a").pay.options(idempotency_key="k")(0)
    with pytest.raises(HandlerFailed):
        await node.get(OtelTill, "a").pay(-1)
    rejected, remembered, failed = spans.named("OtelTill.pay")
    for span in (rejected, remembered):
        assert (span.status.status_code, "actorkit.rejection" in span.attributes) == (StatusCode.UNSET, True)
    assert failed.status.status_code == StatusCode.ERROR
    assert "a defect" in failed.status.description
    assert len(spans.named("commit")) == 1
    assert current_span_name() == ""


async def test_a_dead_lettered_event_has_a_failed_span_and_a_receiver_gets_the_trace(spans, node, tmp_path):
    seen = []

    class OtelNotices(AtLeastOnce, name="otelnotices"):
        @on(OtelPaid)
        async def paid(self, event: OtelPaid, cause: Cause) -> None:
            seen.append((cause.trace_parent, dict(cause.context), current_span_name()))

    with spans.span("start-up"):
        tables = await Projections(node, f"sqlite:///{tmp_path}/t.db", [OtelTotals, OtelNotices()]).__aenter__()
    try:
        with context(user="ann"):
            await node.get(OtelTill, "a").pay(13)
        assert (await spans.one(f"project {OtelTotals.table_name}")).status.status_code == StatusCode.ERROR
        await spans.one(f"project {OtelNotices.projection_name}")
    finally:
        await tables.__aexit__(None, None, None)
    assert seen == [(*await stored_parents(node, "a"), {"user": "ann"}, "")]


async def test_an_unsampled_request_makes_no_spans_anywhere(spans, node):
    unsampled = Spans(sampler=ParentBased(ALWAYS_OFF))
    instrument(spans.provider)
    with unsampled.span("request") as request:
        await node.get(OtelTill, "o").order()
    await until(lambda: stored_parents(node, "bank"))
    assert await node.get(otel_settle, "o").result() == ["", ""]
    assert spans.all == ()
    (parent,) = await stored_parents(node, "bank")
    assert f"{request.get_span_context().trace_id:032x}" in parent


@pytest.mark.parametrize(("ratio", "roots"), [(0, 0), (0.25, 5), (1, 20)])
async def test_root_ratio_limits_the_traces_that_actorkit_starts(spans, node, ratio, roots):
    instrument(spans.provider, root_ratio=ratio)
    for _ in range(20):
        await node.get(OtelTill, "a").pay(1)
    assert len(spans.named("OtelTill.pay")) == roots
    assert sum(map(bool, await stored_parents(node, "a"))) == roots


async def test_nothing_is_traced_or_stored_after_uninstrument(spans, node):
    uninstrument()
    with spans.span("request"):
        await node.get(OtelTill, "a").pay(1)
    assert ([span.name for span in spans.all], await stored_parents(node, "a")) == (["request"], [""])


@pytest.mark.parametrize("options", [{"root_ratio": 2}, {"root_ratio": float("nan")}, {"link_after_s": -1}])
def test_bad_options_are_refused(options):
    with pytest.raises(ConfigurationError, match=next(iter(options))):
        instrument(**options)


@pytest.mark.slow
def test_only_actorkit_otel_imports_opentelemetry():
    program = "import sys; sys.modules['opentelemetry'] = None; import actorkit.projection, actorkit.otel"
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "opentelemetry-api" in ended.stderr.splitlines()[-1]
