"""The span export of nodes and gateways, and its findings for `cluster doctor`."""

from collections.abc import Iterator

from cluster.core.system.findings import Finding
from tremula.tracing.export import Export, exporting

__all__ = ["export_findings", "exporting"]


def export_findings(export: Export) -> Iterator[Finding]:
    """Yield the state of the export, if tracing is configured."""
    if export.problem is not None:
        yield Finding("tracing", "warning", export.problem, "Then restart the node.")
    elif export.is_failing:
        detail = f"the last export to the collector failed; {export.lost_spans} spans were lost"
        remedy = "Check the collector and the node's OTEL_EXPORTER_OTLP_* variables."
        yield Finding("tracing", "warning", detail, remedy)
    elif export.is_on:
        yield Finding("tracing", "ok", "spans are exported over OTLP")
