"""Let a supervisor export the spans of the processes that run user code.

An SDK in such a process would take the global provider from the user's code, slow each start, and
lose its queue when the process is killed. So the process only chooses a span's id, and sends the
span to its supervisor when it ends. If the user's code has set up an SDK, that gets the spans.
"""

import os
import time
from collections.abc import Callable
from typing import NamedTuple, Protocol

from tremula.runtime.tasks.tracing import Attributes, Kind, Span, has_sdk


class EndedSpan(NamedTuple):
    """A span as msgpack values. `parent` is a traceparent."""

    name: str
    kind: Kind
    parent: str
    span_id: int
    start_ns: int
    end_ns: int
    error_type: str | None
    attributes: Attributes


Relay = Callable[[EndedSpan], None]


class Exporter(Protocol):
    """The SDK of a supervisor."""

    def samples(self, parent: str) -> bool:
        """Return whether it would export a span below this traceparent."""

    def export(self, span: EndedSpan) -> None: ...


exporter: Exporter | None = None
"""Set while this process exports spans."""


def is_wanted(parent: str | None) -> bool:
    """Return whether this process would export a span below a normalized traceparent. Hot path."""
    return parent is not None and exporter is not None and exporter.samples(parent)


def export(span: EndedSpan) -> None:
    if exporter is not None:
        exporter.export(span)


def start_span(
    name: str, kind: Kind, parent: str, attributes: Attributes, relay: Relay | None
) -> Span:
    """Start a span in a process for user code. `relay` is None unless a supervisor wants it."""
    if relay is None or has_sdk():
        return Span(name, kind, [parent], attributes)
    return _RelayedSpan(name, kind, parent, attributes, relay)


class _RelayedSpan(Span):
    __slots__ = ("_relay", "_started")

    def __init__(self, name: str, kind: Kind, parent: str, attributes: Attributes, relay: Relay):
        # User code may seed `random`, and the id 0 is invalid.
        span_id = int.from_bytes(os.urandom(8)) or 1
        _, trace_id, _, flags = parent.split("-")
        self.traceparent = f"00-{trace_id}-{span_id:016x}-{int(flags, 16) | 1:02x}"  # sampled
        self._span = None
        self._relay = relay
        self._started = EndedSpan(
            name=name,
            kind=kind,
            parent=parent,
            span_id=span_id,
            start_ns=time.time_ns(),
            end_ns=0,
            error_type=None,
            attributes=attributes,
        )

    def end(self, error_type: str | None = None, attributes: Attributes | None = None) -> None:
        started = self._started
        merged = {**started.attributes, **(attributes or {})}
        self._relay(
            started._replace(end_ns=time.time_ns(), error_type=error_type, attributes=merged)
        )
