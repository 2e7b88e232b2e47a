"""The doctor names groups that do not get on, and those that retention waits for."""

from __future__ import annotations

from typing import Any

import pytest

from cluster.node.group_findings import WAITS_S_MAX, GroupFindings
from cluster.storage.indexing import Parts
from tests.cluster.entries import Driver

LATER_MS = (WAITS_S_MAX + 1) * 1000


class Groups:
    """Groups of a log, and what their leader finds; no entry is applied while time passes."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.leads = True
        self.passed_ms = 0

    def define(self, name: str, pattern: str, *, joined: bool = True) -> None:
        """From the beginning of the log on, with a member or without."""
        assert self.driver.do("group.define", name, pattern, 1, "earliest", 0) == 0
        if joined:
            self.driver.do("group.join", name, f"a/{name}", 10_000)

    def publish(self, topic: str, count: int = 1) -> None:
        for _ in range(count):
            self.driver.do("publish", topic, None, b"")

    def stamps(self) -> tuple[int, int] | None:
        steady_ms = self.driver.wall_ms + self.passed_ms
        return (steady_ms, self.driver.elapsed_ms) if self.leads else None

    def findings(self) -> list[Any]:
        look = GroupFindings(lambda: self.driver.machine, lambda: Parts([], None), self.stamps)
        return [(one.detail, one.remedy) for one in look()]


def test_a_handler_that_hangs_is_named() -> None:
    """Once an event has waited for long, though nothing else happens in the cluster."""
    seen = Groups()
    seen.define("hook.mail", "orders.*")
    seen.define("hook.idle", "nothing.*")
    seen.publish("orders.made", 2)
    seen.publish("logs.web", 5)
    assert seen.findings() == []
    seen.passed_ms = LATER_MS
    text = f"handler mail: 2 events wait, the oldest for {WAITS_S_MAX + 1} s"
    assert seen.findings() == [(text, "cluster hook info mail")]
    seen.driver.do("group.pause", "hook.mail")
    assert seen.findings() == []
    seen.leads = False
    assert seen.findings() == []


@pytest.mark.parametrize("pattern", ["orders.*", ">"])
def test_a_forgotten_group_that_holds_back_retention_is_named(pattern: str) -> None:
    """With what it keeps; one that nothing waits for may stay away."""
    seen = Groups()
    seen.define("forgotten", "orders.*", joined=False)
    seen.define("away", "logs.*", joined=False)
    seen.publish("orders.made", 3)
    seen.passed_ms = LATER_MS
    assert seen.findings() == []
    seen.driver.do("retention.set", pattern, 1_000)
    ((text, remedy),) = seen.findings()
    assert text.startswith("group forgotten: 3 events wait")
    assert text.endswith(f"it has no consumer; retention of {pattern} waits for it")
    assert remedy.endswith("cluster group delete forgotten")


def test_events_that_went_unread_are_told_for_a_day() -> None:
    """By a rule that does not wait for the group."""
    seen = Groups()
    seen.driver.do("group.define", "slow", "t.*", 1, "earliest", 0, {"protected": False})
    seen.publish("t.a", 4)
    seen.driver.do("retention.set", ">", 1_000)
    seen.driver.wall_ms += 2_000
    assert seen.driver.do("retention.trim", 100) == 4, "the newest event of a log stays"
    ((text, _),) = seen.findings()
    assert text.startswith("slow: retention took 4 events unread")
    seen.passed_ms = 25 * 3_600_000
    assert seen.findings() == []
