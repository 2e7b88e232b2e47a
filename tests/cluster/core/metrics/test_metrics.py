"""Tests for a node's metrics registry."""

import pytest

from cluster.core.metrics.registry import NodeMetrics, sampled_metrics
from tests.harness.paths import ROOT


async def test_sampled_values_are_read_at_each_scrape() -> None:
    """A sampled metric shows its owner's current value."""
    metrics = NodeMetrics()
    terms = iter([3, 4])
    metrics.sample("tremula_raft_term", lambda: {(): next(terms)})
    assert b"\ntremula_raft_term 3.0\n" in await metrics.render()
    assert b"\ntremula_raft_term 4.0\n" in await metrics.render()


async def test_labels_and_counters_are_rendered() -> None:
    """Label values appear in the order of the table, and counters keep their `_total`."""
    metrics = NodeMetrics()
    metrics.sample("tremula_operations_total", lambda: {("put", "done"): 5, ("put", "rejected"): 1})
    metrics.refused_connections.labels("peer", "no_certificate").inc()
    text = (await metrics.render()).decode()
    assert 'tremula_operations_total{operation="put",outcome="done"} 5.0' in text
    assert 'tremula_strangers_total{port="peer",reason="no_certificate"} 1.0' in text


async def test_two_nodes_in_one_process_count_separately() -> None:
    """Each node has its own registry."""
    one, other = NodeMetrics(), NodeMetrics()
    one.refused_connections.labels("peer", "x").inc()
    assert b'reason="x"' in await one.render()
    assert b'reason="x"' not in await other.render()


async def test_rejections_counted_by_a_port_are_added_once() -> None:
    """Rejected connections that a port counts itself are merged into the metric at each scrape."""
    metrics = NodeMetrics()
    counts = {"silent": 2}
    metrics.add_refusal_source("client", lambda: counts)
    line = b'tremula_strangers_total{port="client",reason="silent"} '
    assert line + b"2.0" in await metrics.render()
    counts["silent"] = 5
    assert line + b"5.0" in await metrics.render()


def test_every_metric_has_a_source() -> None:
    """A declared metric that no code provides would always be missing."""
    code = "".join(
        path.read_text()
        for folder in ("cluster", "hooks")
        for path in (ROOT / folder).rglob("*.py")
        if not path.match("metrics/registry.py")  # it declares them
    )
    # The supervisor of a gateway adds the prefix.
    names = [name.removeprefix("tremula_gateway_") for name in sampled_metrics()]
    silent = [name for name in names if f'"{name}"' not in code]
    own = ("raft_fsync_seconds", "raft_tick_seconds", "apply_seconds", "entry_operations")
    silent += [name for name in (*own, "add_refusal_source") if f".{name}" not in code]
    assert silent == []


def test_unknown_metric_is_refused() -> None:
    """Only declared metrics can be exposed, so none is undocumented."""
    with pytest.raises(KeyError, match="tremula_made_up"):
        NodeMetrics().sample("tremula_made_up", dict)
