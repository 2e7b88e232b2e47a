"""Tests for `doctor` findings about groups that are stuck or hold back retention."""

from typing import Any

import pytest

from cluster.core.node.group_findings import STALLED_AFTER_S, group_findings
from cluster.core.storage.indexing import IndexView
from tests.harness.entries import Driver

LATER_MS = (STALLED_AFTER_S + 1) * 1000


class Groups:
    """Consumer groups and the leader's findings. Time passes without any entry being applied."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.passed_ms = 0

    def define(self, name: str, pattern: str, *, joined: bool = True) -> None:
        """Define a group that starts at the beginning of the log, optionally with a member."""
        assert self.driver.do("group.define", name, pattern, 1, "earliest", 0) == 0
        if joined:
            self.driver.do("group.join", name, f"a/{name}", 10_000)

    def publish(self, topic: str, count: int = 1) -> None:
        for _ in range(count):
            self.driver.do("publish", topic, None, b"")

    def findings(self) -> list[Any]:
        machine, steady_ms = self.driver.machine, self.driver.wall_ms + self.passed_ms
        clocks = steady_ms, machine.to_wall_ms(steady_ms)
        found = group_findings(lambda: IndexView([], None), *clocks, machine.connection)
        return [(one.detail, one.remedy) for one in found]


def test_a_handler_that_hangs_is_named() -> None:
    """The handler is reported once an event has waited too long, even in an idle cluster."""
    groups = Groups()
    groups.define("hook.mail", "orders.*")
    groups.define("hook.idle", "nothing.*")
    groups.publish("orders.made", 2)
    groups.publish("logs.web", 5)
    assert groups.findings() == []
    groups.passed_ms = LATER_MS
    text = f"handler mail: 2 events wait, the oldest for {STALLED_AFTER_S + 1} s"
    assert groups.findings() == [(text, "cluster hook info mail")]
    groups.driver.do("group.pause", "hook.mail")
    assert groups.findings() == []


@pytest.mark.parametrize("pattern", ["orders.*", ">"])
def test_a_forgotten_group_that_holds_back_retention_is_named(pattern: str) -> None:
    """The finding gives the backlog.

    A group without consumers is fine unless retention waits for it.
    """
    groups = Groups()
    groups.define("forgotten", "orders.*", joined=False)
    groups.define("away", "logs.*", joined=False)
    groups.publish("orders.made", 3)
    groups.passed_ms = LATER_MS
    assert groups.findings() == []
    groups.driver.do("retention.set", pattern, 1_000)
    ((text, remedy),) = groups.findings()
    assert text.startswith("group forgotten: 3 events wait")
    assert text.endswith(f"it has no consumer; retention of {pattern} waits for it")
    assert remedy.endswith("cluster group delete forgotten --force")


def test_events_trimmed_unread_are_reported_for_a_day() -> None:
    """Retention does not wait for an unprotected group."""
    groups = Groups()
    groups.driver.do("group.define", "slow", "t.*", 1, "earliest", 0, {"protected": False})
    groups.publish("t.a", 4)
    groups.driver.do("retention.set", ">", 1_000)
    groups.driver.wall_ms += 2_000
    assert groups.driver.do("retention.trim", 100) == 4, "the newest event of a log stays"
    ((text, _),) = groups.findings()
    assert text.startswith("slow: retention deleted 4 unread events")
    groups.passed_ms = 25 * 3_600_000
    assert groups.findings() == []
