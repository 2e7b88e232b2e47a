"""Types of the requests for disk space."""

from typing import Annotated, Literal, TypedDict

from tremula.requests.types.base import Count, Doc

Rows = Annotated[Count, Doc("How many of the largest groups: 10 by default, and at most 1,000.")]


class UsageParts(TypedDict):
    """The bytes of a data directory by their use."""

    keys: int
    key_history: Annotated[int, Doc("Replaced values, while a member has the etcd port.")]
    events: int
    delayed_events: int
    jobs: int
    workflows: Annotated[int, Doc("The journals and signals of runs.")]
    dead_letters: int
    other_state: Annotated[int, Doc("Sessions, groups, schedules, webhooks, tokens and the like.")]
    indexes: Annotated[int, Doc("The indexes of keys and jobs, and the event index.")]
    free_pages: Annotated[int, Doc("Reused by later writes, or returned by a defragmentation.")]
    raft_log: int
    write_ahead_files: int
    other_files: Annotated[int, Doc("Such as snapshots in transit.")]


class Usage(TypedDict):
    """The disk usage of one node."""

    node: str
    bytes: Annotated[int, Doc("The sum of the parts.")]
    parts: UsageParts
    disk_free_bytes: int
    disk_bytes: int


class UsageGroup(TypedDict):
    """The keys with one prefix, or the events of one topic or pattern."""

    name: str
    count: int
    bytes: int


class Breakdown(TypedDict):
    """The number and size of all selected keys or events, and their largest groups."""

    count: int
    bytes: int
    largest: list[UsageGroup]


class Defragmentation(TypedDict):
    """The current or last defragmentation of a node since it started."""

    node: str
    state: Literal["idle", "running", "done", "failed"]
    error: str | None
    copied_bytes: int
    total_bytes: Annotated[int, Doc("An estimate of the bytes to copy.")]
    before_bytes: Annotated[int, Doc("The size of `state.db` and `index.db` when it began.")]
    after_bytes: Annotated[int, Doc("Their size once it is done.")]
