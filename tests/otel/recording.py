"""Records the spans of a test."""

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from actorkit.otel import instrument
from tests.support.waiting import until


class Spans:
    def __init__(self, **options):
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False, **options)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.span = self.provider.get_tracer("test").start_as_current_span
        instrument(self.provider)

    @property
    def all(self):
        return self.exporter.get_finished_spans()

    def named(self, name):
        return [span for span in self.all if span.name == name]

    async def one(self, name):
        async def look():
            return self.named(name)

        (span,) = await until(look)
        return span

    def path(self, span):
        """The names from the root of the trace down to the span."""
        parent = next((each for each in self.all if span.parent and each.context.span_id == span.parent.span_id), None)
        return [span.name] if parent is None else [*self.path(parent), span.name]
