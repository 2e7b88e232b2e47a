"""Room on the disks: known ahead, and kept for what makes room again.

A disk that is full ends its node, and disks of one size fill up together. So every node looks at
how much its disk has left and tells the others. Below its reserve it is *short*. Once the voters
that are not short are no majority any more, every node refuses what makes the state larger, with
`DiskFull`; reads, deletes, retention and the cluster's own bookkeeping go on in what is kept free.
While a majority has room it goes on without the others: a small disk stops one node and no cluster.

Pages that are free inside of `state.db` count: retention and deletes make room there first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from math import inf
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from cluster.errors import DefiniteError, DiskFull, Overloaded
from cluster.findings import Finding
from cluster.logs import NodeLog
from cluster.machine.operations import EACH, unpack, unwrapped
from cluster.machine.state import LOOSE_SHARE
from cluster.nesting import walk
from cluster.raft.core import Core
from cluster.raft.membership import Membership
from cluster.raft.transport import Transport
from cluster.requests import Growth
from pubsub.rejection import Rejection

SHARE_MAX: Final = 8
"""A small disk keeps at most this part of itself free."""
LOOKS_EVERY_S: Final = 1.0
LOOKS_EVERY_MIN_S: Final = 0.02
FILLS_BYTES_PER_S: Final = 256 << 20
"""No node fills its disk faster: the nearer the reserve, the sooner it looks again."""
REPORT_TTL_S: Final = 5.0  # a node that is short says so every second
WARNED_TIMES: Final = 4  # the reserve: below that `doctor` warns

LOG_SHARE: Final = 32
"""Even an operation that changes nothing is written to the Raft log. While writes are refused, the
log may take this part of the reserve each second, and keeps twice as much."""
SMALL_BYTES: Final = 128  # heartbeats and retention do not wait for that
SMALL_RESULT_BYTES: Final = 256
"""A job may still complete with a result of this size, which is about that of its own row."""


class Disk(NamedTuple):
    """What a file system has left for this user, and its size."""

    free_bytes: int
    size_bytes: int


class DiskSpace:
    """What one node knows of the disks. `full` names the nodes for which writes are refused."""

    def __init__(
        self,
        name: str,
        path: Path,
        measure: Callable[[Path], Disk],
        reserve_bytes: int,
        log: NodeLog,
    ) -> None:
        self.full: Sequence[str] = ()
        self.disk = measure(path)
        self.reusable_bytes = 0  # free pages inside of the state
        self.state_bytes = 0
        self._name = name
        self._path = path
        self._measure = measure
        self._wanted_bytes = reserve_bytes
        self._log = log
        self._short_until: dict[str, float] = {}  # by node, for as long as what it said counts
        self._told_at = -inf
        self._log_busy_until = -inf
        self.is_short = False  # the own disk is below its reserve

    @property
    def reserve_bytes(self) -> int:
        return min(self._wanted_bytes, self.disk.size_bytes // SHARE_MAX)

    def has_room_for(self, size: int) -> bool:
        """Whether a file of this size leaves the reserve alone."""
        return self.disk.free_bytes - size >= self.reserve_bytes

    def refusal(self, operation: bytes) -> DefiniteError | None:
        """Why a packed operation is refused now, if it is."""
        if not self.full:
            return None
        size, per_s, now = len(operation), self.reserve_bytes / LOG_SHARE, trio.current_time()
        if grows(operation) or size > max(4 * per_s, SMALL_BYTES):
            return self.growth_refusal()
        if size > SMALL_BYTES:
            if self._log_busy_until > now + 1:
                return Overloaded("the Raft log on nearly full disks")
            self._log_busy_until = max(self._log_busy_until, now) + size / per_s
        return None

    def log_bytes_max(self) -> float:
        """Return how large the Raft log may be before it is cut, as far as the disk has a say."""
        return 2 * self.reserve_bytes // LOG_SHARE if self.full and self.is_short else inf

    def growth_refusal(self) -> DiskFull | None:
        """Return the error for anything that grows the state, if that is refused now."""
        return DiskFull(list(self.full)) if self.full else None

    def heard(self, name: str, is_short: bool) -> None:
        """Another node says whether its disk is short."""
        self._short_until[name] = trio.current_time() + REPORT_TTL_S if is_short else -inf

    async def run(
        self,
        sizes: Callable[[], tuple[int, int]],
        core: Core,
        transport: Transport,
    ) -> None:
        """Until cancelled. `sizes` are those of the state and of what is free in it. The others are
        told that this node is short again and again while it is."""
        while True:
            self.state_bytes, self.reusable_bytes = sizes()
            was_short = self.is_short
            self.look()
            now = trio.current_time()
            if self.is_short != was_short or (
                self.is_short and now - self._told_at >= LOOKS_EVERY_S
            ):
                self._told_at = now
                message = {"type": "room", "short": self.is_short}
                for member in core.members.members:
                    if member.name != self._name:
                        transport.send(member.name, message)
            self.judge(core.members, transport.is_up)
            await trio.sleep(self._pause_s())

    def look(self) -> None:
        """Measure the disk, and decide whether it is short."""
        self.disk = self._measure(self._path)
        reserve = self.reserve_bytes
        # not at once again with the first write
        wanted = reserve + reserve // 8 if self.is_short else reserve
        free = self.disk.free_bytes
        # the write-ahead files and the Raft log cannot use what is free inside of the state
        is_short = free + self.reusable_bytes < wanted or free < wanted // 4
        if is_short != self.is_short:
            say = self._log.warning if is_short else self._log.info
            say("the disk is nearly full" if is_short else "the disk has room", free_bytes=free)
        self.is_short = is_short

    def judge(self, members: Membership, is_up: Callable[[str], bool]) -> None:
        """Decide whether the cluster can do without the nodes that are short. What one said that is
        away now may be over when it comes back."""
        now = trio.current_time()
        there = [name for name in members.voters if name == self._name or is_up(name)]
        short = [
            name
            for name in there
            if (self.is_short if name == self._name else self._short_until.get(name, -inf) > now)
        ]
        with_room = [name for name in there if name not in short]
        full = short if short and not members.is_quorum(with_room) else []
        if bool(full) != bool(self.full):
            if full:
                self._log.warning("writes are refused: no majority has room", short=full)
            else:
                self._log.info("writes are taken again")
        self.full = full

    def _pause_s(self) -> float:
        spare = self.disk.free_bytes + self.reusable_bytes - self.reserve_bytes
        return min(max(spare / FILLS_BYTES_PER_S, LOOKS_EVERY_MIN_S), LOOKS_EVERY_S)

    def findings(self) -> Iterator[Finding]:
        """For `cluster doctor`."""
        free, size = self.disk
        if self.reusable_bytes > max(self.state_bytes // LOOSE_SHARE, 1 << 20):
            inside = f"{_mib(self.reusable_bytes)} of {_mib(self.state_bytes)} of state.db"
            yield Finding("state", "ok", f"{inside} are free for what comes")
        detail = f"{_mib(free)} of {_mib(size)} are free on the disk of {self._path}"
        remedy = (
            "Enlarge the disk, delete keys, or let retention take events: cluster retention cap"
        )
        if self.full:
            names = ", ".join(self.full)
            text = f"{detail}; writes are refused, since the disks of {names} are nearly full"
            yield Finding("disk", "problem", text, f"{remedy}. Writes then go on by themselves.")
        elif self.is_short:
            text = f"{detail}: this node will stop when nothing is left"
            yield Finding("disk", "problem", text, remedy)
        elif free + self.reusable_bytes < WARNED_TIMES * self.reserve_bytes:
            text = f"{detail}; below {_mib(self.reserve_bytes)} no more is written"
            yield Finding("disk", "warning", text, remedy)
        elif not self.has_room_for(self.state_bytes - self.reusable_bytes):
            text = f"{detail}: too little for a copy of the state, which a new node needs"
            yield Finding("disk", "warning", text, remedy)
        else:
            yield Finding("disk", "ok", detail)


def grows(operation: bytes) -> bool:
    """Whether an operation adds values or events of users to the state."""
    unpacked = unpack(operation)
    if isinstance(unpacked, Rejection):
        return False  # the state machine says what is wrong with it
    name, args = unwrapped(*unpacked[2:4])
    if name == EACH and args:
        name, args = args[0], []
    return any(
        row.growth is Growth.GROWS or (row.nests == "effects" and _has_large_result(arguments))
        for row, arguments in walk(name, args)
    )


def _has_large_result(args: list[Any]) -> bool:
    """Check the answers of a `group.settle`: `[revision, token, verdict, result or error]`."""
    answers = args[2] if len(args) > 2 and isinstance(args[2], list) else []
    for answer in answers:
        match answer:
            case [_, _, "ack", str(result) | bytes(result)] if len(result) > SMALL_RESULT_BYTES:
                return True
    return False


def _mib(size: int) -> str:
    return f"{size / (1 << 20):,.0f} MiB"
