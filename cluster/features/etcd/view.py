"""The cluster status that a node reports to the process that serves etcd's API.

That process has no credentials of its own, so it could not request the status like a client.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import sha256
from typing import NamedTuple


class EtcdMember(NamedTuple):
    """A member of the cluster."""

    name: str
    uid: str
    address: str  # of its peer port
    role: str
    url: str | None  # of its etcd port

    @property
    def id(self) -> int:
        return numeric_id(self.uid or self.name)


class ClusterReport(NamedTuple):
    """A node's view of its cluster."""

    cluster_id: str
    uid: str
    term: int
    leader: str | None
    is_leaderless: bool  # for longer than an ordinary election takes
    problem: str | None  # why the node cannot serve etcd's API now
    members: list[EtcdMember]
    full_disks: list[str]  # the names of the nodes that are low on disk space
    alarms: list[int]  # the member ids for which operators have set NOSPACE


@dataclass(slots=True)
class ClusterView:
    """The newest report, with the numbers that etcd uses in place of names."""

    cluster_id: int = 0
    member_id: int = 0
    term: int = 0
    leader: str | None = None
    is_leaderless: bool = False
    on_leaderless: Callable[[], object] = lambda: None
    problem: str | None = "the node is starting"
    members: dict[str, EtcdMember] = field(default_factory=dict)
    full_disks: list[str] = field(default_factory=list)
    alarms: list[int] = field(default_factory=list)

    def update(self, report: ClusterReport) -> None:
        """Adopt a report. The term never decreases."""
        self.cluster_id, self.member_id = numeric_id(report.cluster_id), numeric_id(report.uid)
        self.term, self.leader = max(self.term, report.term), report.leader
        self.members = {each[0]: EtcdMember(*each) for each in report.members}
        self.full_disks, self.problem = report.full_disks, report.problem
        self.alarms, self.is_leaderless = report.alarms, report.is_leaderless
        if report.is_leaderless:
            self.on_leaderless()


def numeric_id(text: str) -> int:
    """Derive a stable id. It has 63 bits, because some JSON clients parse it as signed."""
    return int.from_bytes(sha256(text.encode()).digest()[:8]) >> 1
