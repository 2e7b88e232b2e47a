"""Types of the requests for nodes and membership.

An entry version is a version of the format of Raft log entries. A node may hold the cluster at an
older one until an upgrade is confirmed.
"""

from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict

from tremula.requests.types.base import Doc, Time


class Member(NamedTuple):
    """A member of the cluster."""

    name: str
    uid: Annotated[str, Doc("The id of its data directory.")]
    address: Annotated[str, Doc("The address of its peer port.")]
    # Not a Literal: openapi-python-client fails to generate an enum for this array item.
    role: Annotated[str, Doc("`voter` or `learner`.")]


class PeerProgress(TypedDict):
    """The leader's view of a follower."""

    match: Annotated[int, Doc("The highest log index that it is known to have.")]
    connected: bool
    snapshot: Annotated[bool, Doc("Whether it is receiving a snapshot.")]


class MemberState(TypedDict):
    """The health of one member."""

    name: str
    role: Annotated[str, Doc("`voter` or `learner`.")]
    address: Annotated[str, Doc("The address of its peer port.")]
    state: Literal["healthy", "unreachable", "stopping", "snapshot", "lagging"]
    silent_ms: Annotated[int | None, Doc("The time since its last response, if it is reachable.")]
    lag_entries: Annotated[int, Doc("The committed entries that it is not known to have.")]
    snapshot_percent: Annotated[int | None, Doc("How much of a snapshot it has received.")]
    entry_version_max: Annotated[int | None, Doc("The newest entry version that it supports.")]
    held_entry_version: Annotated[int | None, Doc("The older version that it holds, if any.")]


class MemberHealth(TypedDict):
    """The leader's view of the members."""

    ok_to_stop: Annotated[bool, Doc("Whether enough healthy voters would remain.")]
    reason: Annotated[str, Doc("The same as a sentence.")]
    failure_tolerance: Annotated[int, Doc("How many more voters can fail.")]
    quorum: Annotated[int, Doc("How many voters the cluster needs.")]
    leader: str
    entry_version: Annotated[int, Doc("The data format in use.")]
    members: list[MemberState]
    waiting: Annotated[list[str], Doc("Nodes that wait to be added, or to replace a member.")]


class GatewayStatus(TypedDict):
    """The gateway that a node runs."""

    url: str
    problem: Annotated[str | None, Doc("Why it is not running.")]
    process: Annotated[int | None, Doc("Its process id.")]


class BackupStatus(TypedDict):
    """The backups of a node."""

    age_ms: Annotated[int | None, Doc("The age of the newest that was taken through this node.")]
    interval_ms: Annotated[int | None, Doc("The interval of its schedule, if it has one.")]


class Status(TypedDict):
    """The status of a node."""

    node: str
    uid: str
    version: str
    entry_version: Annotated[int, Doc("The data format in use.")]
    held_entry_version: Annotated[int | None, Doc("The older version that it holds, if any.")]
    cluster_id: str
    cluster_name: str
    role: Annotated[str, Doc("Its Raft role, such as `leader` or `follower`.")]
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    log_first_index: int
    revision: int
    digest: Annotated[str, Doc("A hash that is equal on nodes with the same applied index.")]
    wall_ms: Time
    time_zone_data: Annotated[str | None, Doc("The version of its time zone database.")]
    elapsed_ms: int
    members: list[Member]
    client_addresses: Annotated[dict[str, str | None], Doc("The client address of each member.")]
    peers: dict[str, PeerProgress]
    gateway: GatewayStatus | None
    etcd: NotRequired[Annotated[GatewayStatus | None, Doc("Its etcd port.")]]
    problem: Annotated[str | None, Doc("Why the node cannot serve requests now.")]
    scan: NotRequired[Annotated[str | None, Doc("The progress of a running `doctor.scan`.")]]
    paused: NotRequired[Annotated[bool, Doc("Whether it was restored paused, and not resumed.")]]
    backup: NotRequired[BackupStatus]
    failed_attempts: NotRequired[
        Annotated[int, Doc("Failed attempts of its event handlers and webhooks so far.")]
    ]
    recent_failures: NotRequired[Annotated[int, Doc("Those of the last minute.")]]


class Finding(TypedDict):
    """The result of one health check."""

    check: str
    level: Literal["ok", "warning", "problem"]
    detail: str
    remedy: Annotated[str, Doc("What to do about it.")]


class DescribedFinding(Finding):
    """The result of one health check, with its runbook."""

    runbook: Annotated[str, Doc("The path of the manual's page about this check.")]


class SupportReport(TypedDict):
    """A node's part of a support bundle."""

    config: Annotated[dict[str, Any], Doc("Its configuration in effect. The layout may change.")]
    findings: list[Finding]
    metrics: Annotated[str, Doc("In the text format of Prometheus.")]
    system: dict[str, Any]


class ScanResult(TypedDict):
    """The result of verifying a node's database."""

    problems: list[str]
    detail: NotRequired[str]
    remedy: NotRequired[str]
