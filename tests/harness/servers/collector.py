"""Decode the requests that an OTLP/HTTP exporter sent to the `Receiver` of receiver.py."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tests.harness.servers.receiver import Received, Receiver


class ExportedSpan(NamedTuple):
    """A span. Its attributes include those of its process."""

    name: str
    trace_id: str
    id: str
    parent_id: str
    link_ids: list[str]
    attributes: dict[str, Any]


def exporter_environment(collector: Receiver) -> dict[str, str]:
    """Return the variables that make a process export its spans promptly."""
    return {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, "OTEL_BSP_SCHEDULE_DELAY": "100"}


def decode_spans(requests: Iterable[Received]) -> list[ExportedSpan]:
    return [
        ExportedSpan(
            span.name,
            span.trace_id.hex(),
            span.span_id.hex(),
            span.parent_span_id.hex(),
            [link.span_id.hex() for link in span.links],
            {
                each.key: getattr(each.value, each.value.WhichOneof("value"))
                for each in (*process.resource.attributes, *span.attributes)
            },
        )
        for request in list(requests)
        for process in ExportTraceServiceRequest.FromString(request.body).resource_spans
        for scope in process.scope_spans
        for span in scope.spans
    ]
