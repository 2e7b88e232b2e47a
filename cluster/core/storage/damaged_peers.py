"""Track the peers that have reported damage to their own states.

A damaged node broadcasts a `DamageReport` until it is repaired, and a report expires unless it is
repeated. The leader uses the reports to schedule repairs. A damaged leader uses them to choose its
successor.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

import trio

from cluster.core.raft.core import Core
from cluster.core.raft.messages import Message
from cluster.core.system.findings import Finding

REPORT_EVERY_S: Final = 0.5
REPORT_EXPIRES_S: Final = 5.0


class DamageReport(NamedTuple):
    """A `repair` message, which a damaged node repeats until it is repaired."""

    problem: str
    index_min: int | None = None  # of the snapshot that it wants now, if any
    is_serving: bool = False  # it still uses its state

    @classmethod
    def decode(cls, message: Message) -> DamageReport:
        return cls(message["problem"], message["index_min"], message.get("is_serving") is True)

    def encode(self) -> Message:
        return {"type": "repair", **self._asdict()}


class DamagedPeers:
    """The latest report of each damaged peer."""

    def __init__(self) -> None:
        self._reports: dict[str, tuple[DamageReport, float]] = {}

    def receive(self, sender: str, message: Message) -> None:
        self._reports[sender] = DamageReport.decode(message), trio.current_time()

    def link_down(self, name: str) -> None:
        """A repaired node reconnects, and one that is still damaged repeats its report."""
        self._reports.pop(name, None)

    def reports(self) -> dict[str, DamageReport]:
        oldest = trio.current_time() - REPORT_EXPIRES_S
        return {name: report for name, (report, at) in self._reports.items() if at >= oldest}

    def findings(self) -> Iterator[Finding]:
        """Report the peers that cannot do so themselves, because their client ports are closed."""
        for name, report in self.reports().items():
            if not report.is_serving:
                remedy = "It repairs itself. If this message stays, follow the runbook."
                yield Finding("damage", "problem", f"{name}: {report.problem}", remedy)

    def intact_voters(self, core: Core) -> list[str]:
        """Return the connected voters that have reported no damage."""
        reports = self.reports()
        return [v for v in core.members.voters if core.is_connected(v) and v not in reports]

    def hand_over(self, core: Core, *, is_serving: bool) -> None:
        """If this damaged node leads, transfer the leadership to a healthier voter."""
        if not core.is_leader:
            return
        candidates = self.intact_voters(core)
        if not is_serving:
            candidates += [name for name, report in self.reports().items() if report.is_serving]
        for name in candidates:
            if (
                name in core.members.voters
                and core.is_responsive(name)
                and core.has_caught_up(name)
            ):
                core.transfer_leadership(trio.current_time(), name, lambda outcome: None)
                return
