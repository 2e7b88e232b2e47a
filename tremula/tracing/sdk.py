"""Set up the OpenTelemetry SDK, which reads the OTEL_* variables itself. Needs the extra `otel`.

Spans wait in a bounded queue for the SDK's own thread, so a slow collector only loses spans.
"""

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from importlib import import_module
from typing import Final

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.sdk.trace.sampling import Decision

from tremula.runtime.tasks import span_relay
from tremula.runtime.tasks.span_relay import EndedSpan
from tremula.runtime.tasks.tracing import span_context_of
from tremula.tracing import sockets
from tremula.version import VERSION

FLUSH_S_MAX: Final = 1.0
"""How long a stopping process waits for the collector to take its last spans."""
EXPORTER_AGE_S_MAX: Final = 60
"""An older exporter is replaced with its connection, so that spans follow a change in DNS."""
OnExport = Callable[[int, bool], None]
_GIVEN_ID: Final[ContextVar[int | None]] = ContextVar("span_id", default=None)


def install(
    protocol: str, attributes: Mapping[str, str], on_export: OnExport
) -> Callable[[], None]:
    """Set the global tracer provider, and return the function that shuts it down."""
    # The SDK logs a line for each dropped span, and its lines quote URLs and malformed headers.
    logging.getLogger("opentelemetry").setLevel(logging.CRITICAL + 1)
    transport = protocol.partition("/")[0]
    module = import_module(f"opentelemetry.exporter.otlp.proto.{transport}.trace_exporter")
    if transport == "http":  # gRPC staggers its attempts itself
        sockets.install()
    own = {"service.name": "tremula", "service.version": VERSION, **attributes}
    resource = Resource.create(own).merge(OTELResourceDetector().detect())  # the variables win
    provider = TracerProvider(resource=resource, shutdown_on_exit=False, id_generator=_SpanIds())
    provider.add_span_processor(BatchSpanProcessor(_Reporting(module.OTLPSpanExporter, on_export)))
    trace.set_tracer_provider(provider)
    span_relay.exporter = _RelayExporter(provider)

    def shut_down() -> None:
        span_relay.exporter = None
        flush = threading.Thread(target=provider.shutdown, daemon=True)  # it may wait for 30 s
        flush.start()
        flush.join(FLUSH_S_MAX)

    return shut_down


class _SpanIds(RandomIdGenerator):
    """The SDK's only way to give a relayed span the id that its children already refer to."""

    def generate_span_id(self) -> int:
        return _GIVEN_ID.get() or super().generate_span_id()


class _RelayExporter:
    """Implements `span_relay.Exporter`."""

    def __init__(self, provider: TracerProvider) -> None:
        self._sampler = provider.sampler
        self._tracer = provider.get_tracer("tremula")

    def samples(self, parent: str) -> bool:
        trace_id = span_context_of(parent).trace_id
        result = self._sampler.should_sample(_context_of(parent), trace_id, "")
        return result.decision is Decision.RECORD_AND_SAMPLE

    def export(self, span: EndedSpan) -> None:
        token = _GIVEN_ID.set(span.span_id)
        try:
            started = self._tracer.start_span(
                span.name,
                _context_of(span.parent),
                trace.SpanKind[span.kind],
                span.attributes,
                start_time=span.start_ns,
            )
        finally:
            _GIVEN_ID.reset(token)
        if span.error_type is not None:
            started.set_attribute("error.type", span.error_type)
            started.set_status(trace.StatusCode.ERROR)
        started.end(span.end_ns)


def _context_of(traceparent: str) -> Context:
    return trace.set_span_in_context(trace.NonRecordingSpan(span_context_of(traceparent)))


class _Reporting(SpanExporter):
    """An exporter that reports the result of each export, and reconnects regularly."""

    def __init__(self, create: Callable[[], SpanExporter], on_export: OnExport) -> None:
        self._create = create
        self._exporter = create()
        self._created_at = time.monotonic()
        self._on_export = on_export

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        result = SpanExportResult.FAILURE
        token = sockets.is_exporting.set(True)
        try:
            self._replace_if_old()
            result = self._exporter.export(spans)
        finally:
            sockets.is_exporting.reset(token)
            self._on_export(len(spans), result is SpanExportResult.SUCCESS)
        return result

    def _replace_if_old(self) -> None:
        if time.monotonic() - self._created_at >= EXPORTER_AGE_S_MAX:
            self._created_at = time.monotonic()  # first, so that the old one serves if this fails
            old = self._exporter
            self._exporter = self._create()
            old.shutdown()

    def shutdown(self) -> None:
        self._exporter.shutdown()
