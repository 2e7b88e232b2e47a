"""How a node reacts to low disk space on itself and on other nodes."""

import io
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from trio.testing import MockClock

from cluster.core.machine.operations import pack
from cluster.core.raft.membership import Membership
from cluster.core.storage.disk_space import REPORT_TTL_S, Disk, DiskSpace, grows
from cluster.core.system.logs import NodeLog
from tremula.errors import DiskFull, Overloaded

MEMBERS = Membership.decode([[name, f"uid-{name}", f"{name}:1", "voter"] for name in "abc"])
RESERVE = 1_000
SIZE = 100_000
PUT, DELETE = pack(0, 0, "put", ["k", b"v"]), pack(0, 0, "delete", ["k"])


def up(name: str) -> bool:
    return True


class Fixture:
    """The disk space monitor of node a, with a free size that the test sets."""

    def __init__(self, reserve: int = RESERVE) -> None:
        self.free = SIZE
        log = NodeLog(io.StringIO(), node="a", level="info", format="text", wall_ms=lambda: 0)
        self.disk_space = DiskSpace(
            "a", Path("data"), lambda path: Disk(self.free, SIZE), reserve, log
        )

    def full_nodes(self, free: int, is_up: Callable[[str], bool] = up) -> list[str]:
        self.free = free
        self.disk_space.measure_disk()
        self.disk_space.evaluate_majority(MEMBERS, is_up)
        return list(self.disk_space.full)


def short(fixture: Fixture, free: int) -> bool:
    fixture.full_nodes(free)
    return fixture.disk_space.is_short


async def test_a_majority_without_space_refuses_growth(autojump_clock: MockClock) -> None:
    """Writes that add data are refused when two of three nodes are low, but not one.

    Small deletes are always accepted.
    """
    fixture = Fixture()
    assert fixture.full_nodes(RESERVE - 1) == []
    assert fixture.disk_space.refusal(PUT) is None
    fixture.disk_space.record_report("b", True)
    assert fixture.full_nodes(RESERVE - 1) == ["a", "b"]
    assert isinstance(fixture.disk_space.refusal(PUT), DiskFull)
    assert fixture.disk_space.refusal(DELETE) is None
    assert fixture.disk_space.refusal(pack(0, 0, "delete", ["k" * (1 << 20)])), (
        "it would fill the log"
    )
    fixture.disk_space.record_report("b", False)
    assert fixture.full_nodes(RESERVE - 1) == []


async def test_the_log_may_grow_only_slowly_on_full_disks(autojump_clock: MockClock) -> None:
    """Deleting a missing key frees nothing, but still adds a log entry."""
    fixture = Fixture(reserve=10_000)
    fixture.disk_space.record_report("b", True)
    fixture.full_nodes(0)
    large = pack(0, 0, "delete", ["k" * 400])
    assert fixture.disk_space.refusal(large) is None
    assert isinstance(fixture.disk_space.refusal(large), Overloaded)
    assert fixture.disk_space.refusal(DELETE) is None
    autojump_clock.jump(1)
    assert fixture.disk_space.refusal(large) is None


async def test_an_unreachable_node_does_not_count_as_having_space(
    autojump_clock: MockClock,
) -> None:
    """With one of three nodes down, both others are needed.

    Unreachable nodes alone are not a disk space problem.
    """
    fixture = Fixture()
    assert fixture.full_nodes(RESERVE - 1, lambda name: name != "c") == ["a"]
    assert fixture.full_nodes(SIZE, lambda name: False) == []


async def test_a_low_space_report_expires(autojump_clock: MockClock) -> None:
    """The node may have been replaced, or its last report may have been lost."""
    fixture = Fixture()
    fixture.disk_space.record_report("b", True)
    fixture.disk_space.record_report("c", True)
    assert fixture.full_nodes(SIZE) == ["b", "c"]
    assert fixture.full_nodes(SIZE, lambda name: False) == [], "their free space is unknown"
    autojump_clock.jump(REPORT_TTL_S)
    assert fixture.full_nodes(SIZE) == []


async def test_free_pages_in_the_state_count_as_space(autojump_clock: MockClock) -> None:
    """Deletes and retention free pages in the state, but the other files still need some space."""
    fixture = Fixture()
    assert short(fixture, RESERVE - 1)
    assert short(fixture, RESERVE + 1), "one write more, and it would be short again"
    fixture.disk_space.reusable_bytes = RESERVE
    assert not short(fixture, RESERVE // 2)
    assert short(fixture, RESERVE // 8)


@pytest.mark.parametrize(
    ("free", "level", "words"),
    [
        (SIZE, "ok", "are free on the disk"),
        (RESERVE * 3, "warning", "writes are refused"),
        (RESERVE - 1, "problem", "this node will stop"),
    ],
)
async def test_doctor_warns_early(free: int, level: str, words: str) -> None:
    """It warns long before writes are refused."""
    fixture = Fixture()
    fixture.full_nodes(free)
    (finding,) = fixture.disk_space.findings()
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
        ("lease.grant", [500], True),
        ("lease.renew", [[1]], False),
        ("lease.revoke", [1], False),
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
def test_growth_is_detected_from_the_operation_and_its_items(
    name: str, args: list[Any], expected: bool
) -> None:
    """Malformed operations pass, because the state machine reports their errors."""
    assert grows(pack(0, 0, name, args)) is expected
