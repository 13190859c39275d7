"""An entity, a workflow and a table that produce spans and metrics."""

from datetime import timedelta

from opentelemetry import trace as otel

from actorkit import Event, PersistentActor, Rejected, Run, State, applies, command, query, step, workflow
from actorkit.projection import Table, key, on


class OtelPaid(Event):
    cents: int


class OtelTotal(State):
    cents: int = 0

    @applies(OtelPaid)
    def paid(self, event: OtelPaid) -> None:
        self.cents += event.cents


class OtelTill(PersistentActor[OtelTotal, OtelPaid]):
    @command
    def pay(self, cents: int) -> str:
        if cents == 0:
            raise Rejected("nothing to pay")
        self.emit(OtelPaid(cents))
        if cents < 0:
            raise ValueError("a defect")
        return current_span_name()

    @command
    def order(self) -> None:
        self.emit(OtelPaid(1))
        self.send(self.get(otel_settle, self.entity_id).start())

    @command
    def later(self) -> None:
        self.remind("pay", self.pay(2), after=timedelta(0))

    @query
    def total(self) -> int:
        return self.state.cents


class OtelTotals(Table):
    till: str = key()
    cents: int = 0

    @on(OtelPaid)
    def paid(self, event: OtelPaid) -> None:
        if event.cents == 13:
            raise ValueError("unlucky")
        self.cents += event.cents


def current_span_name():
    return getattr(otel.get_current_span(), "name", "")


@step
async def otel_charge() -> str:
    return current_span_name()


@step
def otel_blocking() -> str:
    return current_span_name()


@workflow
async def otel_settle(run: Run) -> list[str]:
    names = [await otel_charge(), await otel_blocking()]
    await run.get(OtelTill, "bank").pay(5)
    return names
