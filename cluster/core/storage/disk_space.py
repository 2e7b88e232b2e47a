"""Monitor free disk space, and keep a reserve so that deletes and retention can still run.

A full disk stops its node, and disks of the same size fill up together. So every node measures its
free space and reports to the others. A node below its reserve is *short*. Once the voters that are
not short are no longer a majority, every node refuses writes that grow the state with `DiskFull`.
Reads, deletes, retention and bookkeeping continue within the reserve. While a majority has space,
it continues without the others: one small disk stops only its own node.

Free pages inside `state.db` count as free space, because retention and deletes free those first.
"""

from collections.abc import Callable, Iterator, Sequence
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

import trio

from cluster.core.machine.growth import additions
from cluster.core.machine.operations import EACH, unpack, unwrapped
from cluster.core.machine.state import SPARSE_SHARE
from cluster.core.raft.core import Core
from cluster.core.raft.membership import Membership
from cluster.core.raft.transport import Transport
from cluster.core.system.findings import Finding
from cluster.core.system.logs import NodeLog
from tremula.errors import DefiniteError, DiskFull, Overloaded
from tremula.values.rejection import Rejection
from tremula.values.units import format_size

SHARE_MAX: Final = 8
"""The reserve is at most this fraction (1/n) of a small disk."""
POLL_INTERVAL_S: Final = 1.0
POLL_INTERVAL_MIN_S: Final = 0.02
FILLS_BYTES_PER_S: Final = 256 << 20
"""The highest rate at which a node fills its disk. It polls more often as it nears the reserve."""
REPORT_TTL_S: Final = 5.0  # how long a report is valid; a short node repeats it every second
WARNING_FACTOR: Final = 4  # `doctor` warns below this multiple of the reserve

LOG_SHARE: Final = 32
"""Even an operation that changes nothing is written to the Raft log.

While writes are refused, the log may grow by this fraction (1/n) of the reserve per second, and
keeps twice that much.
"""
SMALL_BYTES: Final = 128  # smaller operations, such as heartbeats and retention, are not throttled


class Disk(NamedTuple):
    """The free space of a file system for this user, and its size."""

    free_bytes: int
    size_bytes: int


class DiskSpace:
    """One node's view of the cluster's disk space. `full` names the nodes that block writes."""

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
        self.reusable_bytes = 0  # free pages inside the state file
        self.state_bytes = 0
        self.on_poll: list[Callable[[], None]] = []  # the sizes were measured again
        self._name = name
        self._path = path
        self._measure = measure
        self._wanted_bytes = reserve_bytes
        self._log = log
        self._short_until: dict[str, float] = {}  # by node: when its report expires
        self._reported_at = -inf
        self._log_busy_until = -inf
        self.is_short = False  # this node's disk is below its reserve
        self.has_alarm = False  # an operator has set etcd's alarm NOSPACE

    @property
    def reserve_bytes(self) -> int:
        return min(self._wanted_bytes, self.disk.size_bytes // SHARE_MAX)

    def has_space_for(self, size: int) -> bool:
        """Check whether a file of this size leaves the reserve untouched."""
        return self.disk.free_bytes - size >= self.reserve_bytes

    def refusal(self, operation: bytes) -> DefiniteError | None:
        """Return the error for a packed operation that must be refused now, or None."""
        if not (self.full or self.has_alarm):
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
        """Return the size at which the Raft log must be compacted to save disk space."""
        return 2 * self.reserve_bytes // LOG_SHARE if self.full and self.is_short else inf

    def growth_refusal(self) -> DiskFull | None:
        """Return the error for anything that grows the state, if that is refused now."""
        return DiskFull(list(self.full)) if self.full or self.has_alarm else None

    def record_report(self, name: str, is_short: bool) -> None:
        """Record another node's report of whether its disk is short."""
        self._short_until[name] = trio.current_time() + REPORT_TTL_S if is_short else -inf

    async def run(
        self,
        sizes: Callable[[], tuple[int, int]],
        core: Core,
        transport: Transport,
    ) -> None:
        """Poll the disk until cancelled, and notify the peers repeatedly while it is short.

        `sizes` returns the size of the state and its free bytes.
        """
        while True:
            self.state_bytes, self.reusable_bytes = sizes()
            was_short = self.is_short
            self.measure_disk()
            now = trio.current_time()
            if self.is_short != was_short or (
                self.is_short and now - self._reported_at >= POLL_INTERVAL_S
            ):
                self._reported_at = now
                message = {"type": "room", "short": self.is_short}
                for member in core.members.members:
                    if member.name != self._name:
                        transport.send(member.name, message)
            self.evaluate_majority(core.members, transport.is_up)
            for callback in self.on_poll:
                callback()
            await trio.sleep(self._poll_interval_s())

    def measure_disk(self) -> None:
        """Measure the disk, and decide whether it is short."""
        self.disk = self._measure(self._path)
        reserve = self.reserve_bytes
        # hysteresis, so that the first write does not make it short again
        wanted = reserve + reserve // 8 if self.is_short else reserve
        free = self.disk.free_bytes
        # the write-ahead files and the Raft log cannot use free pages inside the state file
        is_short = free + self.reusable_bytes < wanted or free < wanted // 4
        if is_short != self.is_short:
            write_log = self._log.warning if is_short else self._log.info
            write_log(
                "the disk is nearly full" if is_short else "the disk has free space",
                free_bytes=free,
            )
        self.is_short = is_short

    def evaluate_majority(self, members: Membership, is_up: Callable[[str], bool]) -> None:
        """Decide whether a majority has enough space.

        Reports of disconnected nodes are ignored, because they may be outdated when the node
        returns.
        """
        now = trio.current_time()
        connected = [name for name in members.voters if name == self._name or is_up(name)]
        short = [
            name
            for name in connected
            if (self.is_short if name == self._name else self._short_until.get(name, -inf) > now)
        ]
        with_space = [name for name in connected if name not in short]
        full = short if short and not members.is_quorum(with_space) else []
        if bool(full) != bool(self.full):
            if full:
                self._log.warning("writes are refused: no majority has free space", short=full)
            else:
                self._log.info("writes are taken again")
        self.full = full

    def _poll_interval_s(self) -> float:
        spare = self.disk.free_bytes + self.reusable_bytes - self.reserve_bytes
        return min(max(spare / FILLS_BYTES_PER_S, POLL_INTERVAL_MIN_S), POLL_INTERVAL_S)

    def findings(self) -> Iterator[Finding]:
        """Yield the findings for `cluster doctor`."""
        free, size = self.disk
        if self.reusable_bytes > max(self.state_bytes // SPARSE_SHARE, 1 << 20):
            inside = f"{format_size(self.reusable_bytes)} of {format_size(self.state_bytes)}"
            text = f"{inside} of state.db are free pages, which `cluster defrag` returns"
            yield Finding("state", "ok", text)
        if self.has_alarm:
            text = "writes are refused, since an operator has set the alarm NOSPACE"
            yield Finding("disk", "problem", text, "Clear it with `etcdctl alarm disarm`.")
        detail = f"{format_size(free)} of {format_size(size)} are free on the disk of {self._path}"
        remedy = "Find what takes the space with `cluster usage` and remove it, or enlarge the disk"
        if self.full:
            names = ", ".join(self.full)
            text = f"{detail}; writes are refused, since the disks of {names} are nearly full"
            yield Finding("disk", "problem", text, f"{remedy}. Writes then resume automatically.")
        elif self.is_short:
            text = f"{detail}: this node will stop when nothing is left"
            yield Finding("disk", "problem", text, remedy)
        elif free + self.reusable_bytes < WARNING_FACTOR * self.reserve_bytes:
            text = f"{detail}; below {format_size(self.reserve_bytes)} writes are refused"
            yield Finding("disk", "warning", text, remedy)
        elif not self.has_space_for(self.state_bytes - self.reusable_bytes):
            text = f"{detail}: too little for a copy of the state, which a new node needs"
            yield Finding("disk", "warning", text, remedy)
        else:
            yield Finding("disk", "ok", detail)


def grows(operation: bytes) -> bool:
    """Check whether an operation adds user values or events to the state."""
    unpacked = unpack(operation)
    if isinstance(unpacked, Rejection):
        return False  # the state machine rejects it
    name, args = unwrapped(*unpacked[2:4])
    if name == EACH and args:
        name, args = args[0], []
    return any(True for _ in additions(name, args))
