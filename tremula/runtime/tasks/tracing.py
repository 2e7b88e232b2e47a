"""Continue the trace of a `traceparent` with OpenTelemetry spans (docs/guides/tracing.md).

This module uses the OpenTelemetry API only if the process has already imported it: a node does so
in `tremula.tracing`, and a client program when it sets up its own SDK. Otherwise a
traceparent is passed on unchanged, unless a supervisor takes the spans (`span_relay`). No trace is
started here, so work without a traceparent has no spans.

Spans have names and numbers as attributes, but never keys, values, URLs or error messages.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache
from typing import Any, Final, Literal

from tremula.values.traceparent import is_sampled

Kind = Literal["SERVER", "CLIENT", "CONSUMER"]
Attributes = Mapping[str, str | int]

CURRENT: Final[ContextVar[str | None]] = ContextVar("traceparent", default=None)
"""The traceparent of the running task or thread, if it has no OpenTelemetry span."""
VARIABLE: Final = "TRACEPARENT"
"""The environment variable that passes a traceparent to a command."""
_API: Final = "opentelemetry.trace"


def current() -> str | None:
    """Return the traceparent that a request should carry. Hot path."""
    # The attribute is missing while another thread is still importing the module.
    if _API in sys.modules and (get := getattr(sys.modules[_API], "get_current_span", None)):
        context = get().get_span_context()
        if context.is_valid:
            return _format(context)
    return CURRENT.get()


def has_sdk() -> bool:
    """Return whether this process has set a tracer provider. Libraries import only the API."""
    api: Any = sys.modules.get(_API)
    if not hasattr(api, "get_tracer_provider"):  # or another thread is still importing it
        return False
    unset = api.ProxyTracerProvider, api.NoOpTracerProvider
    return not isinstance(api.get_tracer_provider(), unset)


def may_record(traceparent: str) -> bool:
    """Return whether this process may record a span below a normalized traceparent. Hot path."""
    if (api := sys.modules.get(_API)) is None:
        return False
    return is_sampled(traceparent) or not _drops_unsampled(api.get_tracer_provider())


@cache
def _drops_unsampled(provider: Any) -> bool:
    """The description is the only public view of a parent-based sampler's rules."""
    sampler = getattr(provider, "sampler", None)
    description = "" if sampler is None else sampler.get_description()
    return "remoteParentNotSampled:AlwaysOffSampler" in description


class Span:
    """A span, or only its parent's traceparent if this process does not use OpenTelemetry."""

    __slots__ = ("_span", "traceparent")

    def __init__(self, name: str, kind: Kind, parents: Sequence[str], attributes: Attributes):
        """Start a span. `parents` are normalized traceparents, several for a batch of events.

        The last sampled one becomes the parent, and the other sampled ones become links.
        """
        *others, parent = [each for each in parents if is_sampled(each)] or parents[-1:]
        self.traceparent = parent  # for the work that this span causes
        self._span: Any = None
        if (api := sys.modules.get(_API)) is None:
            return
        remote = api.NonRecordingSpan(span_context_of(parent))
        self._span = _tracer().start_span(
            name,
            api.set_span_in_context(remote),
            api.SpanKind[kind],
            attributes,
            [api.Link(span_context_of(each)) for each in others],
        )
        if is_sampled(parent) or self._span.is_recording():
            self.traceparent = _format(self._span.get_span_context())
        else:
            self._span = remote  # a new id would name a span that is never exported

    @contextmanager
    def as_current(self) -> Iterator[None]:
        """Make this span the parent of the requests and spans that start inside the block."""
        used = nullcontext()
        if self._span is not None:
            used = sys.modules[_API].use_span(
                self._span, record_exception=False, set_status_on_exception=False
            )
        token = CURRENT.set(self.traceparent)
        try:
            with used:
                yield
        finally:
            CURRENT.reset(token)

    def rename(self, name: str) -> None:
        if self._span is not None:
            self._span.update_name(name)

    def end(self, error_type: str | None = None, attributes: Attributes | None = None) -> None:
        """End the span. `error_type` is the code or class of a failure, never its message."""
        if self._span is None:
            return
        self._span.set_attributes(attributes or {})
        if error_type is not None:
            self._span.set_attribute("error.type", error_type)
            self._span.set_status(sys.modules[_API].StatusCode.ERROR)
        self._span.end()


@cache
def _tracer() -> Any:
    """Return the tracer. It follows the global provider, even if that is set later."""
    return sys.modules[_API].get_tracer("tremula")


def span_context_of(traceparent: str) -> Any:
    """Convert a normalized traceparent. The API must have been imported."""
    api = sys.modules[_API]
    _, trace_id, span_id, flags = (int(field, 16) for field in traceparent.split("-"))
    return api.SpanContext(trace_id, span_id, is_remote=True, trace_flags=api.TraceFlags(flags))


def _format(context: Any) -> str:
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"
