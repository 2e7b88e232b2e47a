"""What a node makes of the room on its disk and on the others'."""

from __future__ import annotations

import io
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from trio.testing import MockClock

from cluster.errors import DiskFull, Overloaded
from cluster.logs import NodeLog
from cluster.machine.operations import pack
from cluster.raft.membership import Membership
from cluster.storage.disk_space import REPORT_TTL_S, Disk, DiskSpace, grows

MEMBERS = Membership.decode([[name, f"uid-{name}", f"{name}:1", "voter"] for name in "abc"])
RESERVE = 1_000
SIZE = 100_000
PUT, DELETE = pack(0, 0, "put", ["k", b"v"]), pack(0, 0, "delete", ["k"])


def up(name: str) -> bool:
    return True


class Fixture:
    """The room of node a, whose disk has left what a test says."""

    def __init__(self, reserve: int = RESERVE) -> None:
        self.free = SIZE
        log = NodeLog(io.StringIO(), node="a", level="info", format="text", wall_ms=lambda: 0)
        self.room = DiskSpace("a", Path("data"), lambda path: Disk(self.free, SIZE), reserve, log)

    def judged(self, free: int, is_up: Callable[[str], bool] = up) -> list[str]:
        self.free = free
        self.room.look()
        self.room.judge(MEMBERS, is_up)
        return list(self.room.full)


def short(fixture: Fixture, free: int) -> bool:
    fixture.judged(free)
    return fixture.room.is_short


async def test_a_majority_without_room_refuses_what_adds(autojump_clock: MockClock) -> None:
    """One node that is short does not count, two of three do; what makes room is always taken."""
    fixture = Fixture()
    assert fixture.judged(RESERVE - 1) == []
    assert fixture.room.refusal(PUT) is None
    fixture.room.heard("b", True)
    assert fixture.judged(RESERVE - 1) == ["a", "b"]
    assert isinstance(fixture.room.refusal(PUT), DiskFull)
    assert fixture.room.refusal(DELETE) is None
    assert fixture.room.refusal(pack(0, 0, "delete", ["k" * (1 << 20)])), "it would fill the log"
    fixture.room.heard("b", False)
    assert fixture.judged(RESERVE - 1) == []


async def test_the_log_may_grow_only_slowly_on_full_disks(autojump_clock: MockClock) -> None:
    """Deletes of keys that do not exist free nothing, and each is an entry."""
    fixture = Fixture(reserve=10_000)
    fixture.room.heard("b", True)
    fixture.judged(0)
    large = pack(0, 0, "delete", ["k" * 400])
    assert fixture.room.refusal(large) is None
    assert isinstance(fixture.room.refusal(large), Overloaded)
    assert fixture.room.refusal(DELETE) is None
    autojump_clock.jump(1)
    assert fixture.room.refusal(large) is None


async def test_a_node_that_is_away_is_no_help(autojump_clock: MockClock) -> None:
    """With two of three left both are needed; but without disks that are short, it is no matter
    of room."""
    fixture = Fixture()
    assert fixture.judged(RESERVE - 1, lambda name: name != "c") == ["a"]
    assert fixture.judged(SIZE, lambda name: False) == []


async def test_a_node_that_says_nothing_more_counts_as_others(autojump_clock: MockClock) -> None:
    """It may have been replaced, or its last word was lost."""
    fixture = Fixture()
    fixture.room.heard("b", True)
    fixture.room.heard("c", True)
    assert fixture.judged(SIZE) == ["b", "c"]
    assert fixture.judged(SIZE, lambda name: False) == [], "nobody knows what is left there"
    autojump_clock.jump(REPORT_TTL_S)
    assert fixture.judged(SIZE) == []


async def test_room_inside_of_the_state_counts(autojump_clock: MockClock) -> None:
    """Deletes and retention make room there; but the other files need some of their own."""
    fixture = Fixture()
    assert short(fixture, RESERVE - 1)
    assert short(fixture, RESERVE + 1), "one write more, and it would be short again"
    fixture.room.reusable_bytes = RESERVE
    assert not short(fixture, RESERVE // 2)
    assert short(fixture, RESERVE // 8)


@pytest.mark.parametrize(
    ("free", "level", "words"),
    [
        (SIZE, "ok", "are free on the disk"),
        (RESERVE * 3, "warning", "no more is written"),
        (RESERVE - 1, "problem", "this node will stop"),
    ],
)
async def test_doctor_is_told_ahead(free: int, level: str, words: str) -> None:
    """Long before anything is refused."""
    fixture = Fixture()
    fixture.judged(free)
    (finding,) = fixture.room.findings()
    assert finding.level == level
    assert words in finding.detail


@pytest.mark.parametrize(
    ("name", "args", "expected"),
    [
        ("put", ["k", b"v"], True),
        ("publish", ["t", None, b""], True),
        ("each", ["put", [["k", b"v"]]], True),
        ("each", ["delete", [["put"]]], False),
        ("batch", [[["delete", "k"], ["put", "k", b"v"]]], True),
        ("batch", [[["delete", "put"]]], False),
        ("txn", [[["put", "version", "=", 1]], [["delete", "k"]], []], False),
        ("txn", [[], [["get", "k"]], [["publish", "t", None, b""]]], True),
        ("group.checkpoint", ["g", "m", [], []], False),
        ("group.checkpoint", ["g", "m", [], [[0, 1, [["put", ["k", b"v"]]]]]], True),
        ("group.settle", ["g", "m", [[1, 1, "ack", None]], [[1, [["delete", ["k"]]]]]], False),
        ("group.settle", ["g", "m", [[1, 1, "ack", b"ok"]], []], False),
        ("group.settle", ["g", "m", [[1, 1, "ack", b"x" * 1000]], []], True),
        ("group.settle", ["g", "m", [], [[1, [["batch", [[["put", "k", b""]]]]]]]], True),
        ("job.submit", ["q", "send", b""], True),
        ("txn", [[], [["job.submit", "q", "send", b""]]], True),
        ("respond", [1, b""], True),
        ("dlq.edit", ["g", 1, b""], True),
        ("schedule.fire", [[]], True),
        ("publish_batch", [[["t", None, b""]]], True),
        ("veto.override", ["why", "job.submit", ["q", "send", b""]], True),
        ("veto.judged", [1, [], [], "each", ["put", [["k", b""]]]], True),
        ("veto.override", ["why", "delete", ["k"]], False),
        ("group.settle", ["g", "m", 7, [[1], [], 7, [1, [[]]]]], False),
        ("each", [["put"]], False),
        ("retention.cap", [1], False),
        ("batch", [7], False),
        ("txn", [], False),
        ("each", [], False),
    ],
)
def test_what_adds_is_known_by_its_name_and_items(
    name: str, args: list[Any], expected: bool
) -> None:
    """Malformed operations pass: the state machine says what is wrong with them."""
    assert grows(pack(0, 0, name, args)) is expected
