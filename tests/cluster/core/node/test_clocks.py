"""Tests for how a leader detects and corrects clock skew."""

import io

import pytest

from cluster.core.node.clocks import Clocks
from cluster.core.raft.clock import AGREED_S
from cluster.core.system.logs import NodeLog
from tests.cluster.core.raft.ensemble import EPOCH_MS, Ensemble, ensemble_with_leader
from tests.harness.entries import Driver

HOUR_MS = 3_600_000


class Cluster:
    """Three Raft nodes led by the first, plus a state machine."""

    def __init__(self) -> None:
        self.nodes: Ensemble = ensemble_with_leader()
        self.driver = Driver()
        self.output = io.StringIO()
        self.log = NodeLog(self.output, node="a", level="info", format="text", wall_ms=lambda: 0)
        self.core = self.nodes.core("a")
        self.core.clock.offset_ms = 0
        self.clocks = self.clocks_of("a")

    def clocks_of(self, name: str) -> Clocks:
        core = self.nodes.core(name)
        return Clocks(core, lambda: self.driver.machine, self.log, lambda: self.nodes.now)

    def set(self, **off_ms: int) -> None:
        """Offset the wall clocks of the given peers."""
        now = self.nodes.now
        for name, each in off_ms.items():
            self.core.clock.observe(name, EPOCH_MS + int(now * 1000) + each, now)

    def findings(self) -> list[str]:
        return [f"{one.level}: {one.detail}" for one in self.clocks.findings()]


def test_a_skewed_node_is_reported() -> None:
    """The finding gives the node's offset, and the cluster's clock is still reported as right."""
    cluster = Cluster()
    assert cluster.findings() == ["ok: the cluster's clock is right"]
    cluster.set(b=-3 * HOUR_MS)
    assert cluster.findings() == [
        "warning: the clock of b is 3 h behind the others'",
        "ok: the cluster's clock is right",
    ]
    cluster.set(c=90_000)
    assert cluster.findings() == ["warning: no majority of the nodes agrees on the time"]


@pytest.mark.parametrize(
    ("off_ms", "apart"), [(-26 * HOUR_MS, "26 h ahead of"), (50 * HOUR_MS, "2 days behind")]
)
def test_a_skewed_cluster_clock_is_reported_and_corrected(off_ms: int, apart: str) -> None:
    """The offset is measured against the majority, and is corrected once it has persisted."""
    cluster = Cluster()
    cluster.set(b=off_ms, c=off_ms)
    assert cluster.findings()[-1] == (
        f"warning: the cluster's clock is {apart} the time that the nodes agree on"
    )
    assert cluster.clocks.new_offset() is None
    cluster.nodes.now += AGREED_S
    assert cluster.clocks.new_offset() == pytest.approx(off_ms, abs=50)
    assert "correcting the cluster's clock" in cluster.output.getvalue()


def test_only_the_leader_reports_findings() -> None:
    """Followers know only their own clock."""
    cluster = Cluster()
    cluster.clocks = cluster.clocks_of("b")
    assert cluster.findings() == []
    assert cluster.clocks.new_offset() is None
    assert cluster.clocks.stamps() is None
