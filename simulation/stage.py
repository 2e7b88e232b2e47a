"""The operations that faults perform on a simulated cluster, the same at both levels.

Every name is that of a node. No method blocks; delays are scheduled with `after`.

faults.py acts only through this interface. `CoreStage` implements it for runs of the Raft core
alone, and `NodeStage` for runs of whole nodes. A *port call* is a node's call to a simulated
resource, such as its disk.
"""

from collections.abc import Callable, Sequence
from typing import Protocol


class FaultStage(Protocol):
    """The interface of a simulated cluster for fault injection."""

    @property
    def now(self) -> float: ...

    @property
    def names(self) -> Sequence[str]:
        """The names of all nodes, alive or not."""

    def others(self, name: str) -> list[str]:
        return [other for other in self.names if other != name]

    def after(self, delay_s: float, action: Callable[[], None]) -> None: ...

    def record(self, what: str, seconds: float | None = None) -> None:
        """Record a fault in the trace, with its duration if that is known."""

    def leader(self) -> str | None:
        """Return the live leader of the newest term."""

    def is_leader(self, name: str) -> bool: ...

    # --- processes ---

    def start(self, name: str) -> None:
        """Start a node unless it is running."""

    def crash(self, name: str, *, power: bool = False) -> None:
        """Kill a node. With `power`, data that was not synced is lost."""

    def crash_soon(self, name: str, calls: int | None) -> None:
        """Kill a node after this many port calls. None cancels that."""

    def crash_now(self, name: str, *, power: bool) -> None:
        """Kill a node within its current port call. May raise."""

    def freeze(self, name: str, seconds: float) -> None:
        """Suspend a node for `seconds`. 0 resumes it now."""

    def delay_timers(self, name: str, seconds: float) -> None:
        """Make a node wait this long whenever one of its timers is due, as under overload."""

    def when_sent(self, name: str, action: Callable[[], None]) -> None:
        """Run an action once the node's current message has been sent."""

    # --- links ---

    def cut(self, one: str, other: str) -> None:
        """Block the traffic from `one` to `other`."""

    def heal(self, one: str, other: str) -> None: ...

    def disconnect(self, one: str, other: str) -> None:
        """Close the sessions between two nodes."""

    def delay(self, one: str, other: str, seconds: float) -> None:
        """Add latency to the traffic from `one` to `other`."""

    # --- disks and clocks ---

    def slow_disk(self, name: str, sync_s: tuple[float, float] | None) -> None:
        """Set the minimum and the random extra time of an fsync.

        None restores the run's default.
        """

    def sleep(self, seconds: int) -> None:
        """Suspend all machines. Wall clocks count the time, and monotonic clocks do not."""

    def skew_clock(self, off_ms: int) -> None:
        """Offset the first node's wall clock from the true time."""

    # --- requests ---

    def transfer(self, target: str | None) -> None:
        """Ask the leader to transfer leadership."""

    def prefer(self, name: str | None) -> None:
        """Direct most clients to this node while it is alive."""
