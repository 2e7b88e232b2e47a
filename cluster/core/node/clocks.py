"""The cluster's clocks on the leader: timestamps, corrections of the wall clock, and findings for
`cluster doctor`."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import trio

from cluster.core.machine.machine import Machine
from cluster.core.raft.clock import OFF_MS_MAX
from cluster.core.raft.core import Core
from cluster.core.system.findings import Finding, format_seconds
from cluster.core.system.logs import NodeLog

_NTP = "Synchronize all machines with NTP."


@dataclass(eq=False, repr=False)
class Clocks:
    """One node's view of the clocks. All results are empty unless it is a ready leader."""

    core: Core
    machine: Callable[[], Machine]
    log: NodeLog
    now: Callable[[], float] = trio.current_time

    def stamps(self) -> tuple[int, int] | None:
        """Return the current `(steady_ms, elapsed_ms)`."""
        core = self.core
        return core.clock.stamp(self.now(), core.members.voters) if core.ready_to_lead else None

    def new_offset(self) -> int | None:
        """Return the wall clock's new offset from the steady clock, if it needs a correction."""
        core = self.core
        if not core.ready_to_lead:
            return None
        offset_ms = core.clock.new_offset(self.now(), core.members.voters)
        if offset_ms is not None:
            off_ms = offset_ms - self.machine().offset_ms
            self.log.warning("correcting the cluster's clock", by_ms=off_ms)
        return offset_ms

    def findings(self) -> Iterator[Finding]:
        """Yield findings about the skew of the cluster's clock and of each node's clock."""
        core = self.core
        if not core.ready_to_lead:
            return
        now, voters = self.now(), core.members.voters
        agreed_ms = core.clock.agreed_ms(now, voters)
        if agreed_ms is None:
            yield Finding("clock", "warning", "no majority of the nodes agrees on the time", _NTP)
            return
        for voter, shown_ms in core.clock.clocks(now, voters).items():
            if abs(shown_ms - agreed_ms) > OFF_MS_MAX:
                text = f"the clock of {voter} is {_format_skew(shown_ms - agreed_ms)} the others'"
                yield Finding("clock", "warning", text, _NTP)
        ahead_ms = self.machine().to_wall_ms(core.clock.steady_now(now)) - agreed_ms
        if abs(ahead_ms) <= OFF_MS_MAX:
            yield Finding("clock", "ok", "the cluster's clock is right")
            return
        text = f"the cluster's clock is {_format_skew(ahead_ms)} the time that the nodes agree on"
        if ahead_ms > 0:
            remedy = "It is paused until the real time catches up. Durations are not affected."
        else:
            remedy = "It is corrected within seconds once all nodes are upgraded."
        yield Finding("clock", "warning", text, remedy)


def _format_skew(ahead_ms: float) -> str:
    """Format a skew, such as `3 h ahead of` or `12 s behind`."""
    return f"{format_seconds(abs(ahead_ms) / 1000)} {'ahead of' if ahead_ms > 0 else 'behind'}"
