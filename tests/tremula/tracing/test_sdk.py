"""The connection of the span exporter."""

from functools import partial
from http.server import BaseHTTPRequestHandler

import pytest
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace.export import SpanExportResult

from tests.harness.servers.receiver import responding, running_receiver
from tremula.tracing import sdk


@pytest.mark.parametrize(("age_s_max", "expected"), [(3600, 1), (0, 2)])
def test_an_old_connection_is_replaced(
    monkeypatch: pytest.MonkeyPatch, age_s_max: int, expected: int
) -> None:
    """Only a new connection resolves the collector's name."""
    monkeypatch.setattr(sdk, "EXPORTER_AGE_S_MAX", age_s_max)
    connections = set()

    def respond(handler: BaseHTTPRequestHandler) -> None:
        connections.add(handler)
        responding(200)(handler)

    with running_receiver(respond) as collector:
        exporter = sdk._Reporting(partial(OTLPSpanExporter, collector.url), lambda *_: None)
        for _ in range(2):
            assert exporter.export([]) is SpanExportResult.SUCCESS
        exporter.shutdown()
    assert len(connections) == expected
