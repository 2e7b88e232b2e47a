"""Requests for consumer groups, dead letters and replays.

In a partitioned group, each member owns partitions and commits its progress with checkpoints. A
partition's floor is the revision up to which all its events are complete. In a competing group,
members fetch events under a lease, and settle each with an ack or another verdict.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED).

row.py explains all keywords. The main ones here are:

- `since`: the version of the log format that introduced the operation.
- `revocable`: the operation can be rejected after it began to write, and is then rolled back.
- `nests`: where the arguments contain other operations.
- `vetoed`: the kinds of veto rules that may refuse the request.
- `guard`: what the node checks before it proposes the operation.
- `halve`: the function that splits a request which is too costly.
- `wakes_fetches`: the operation may give waiting consumers something to fetch.
- `also`: a rule for further grants, such as reading the events that the request affects.
- `for_deployer`: a rule that admits a caller with only `handlers.manage`, for its own hooks.
- `for_owner`: a rule that admits a tenant, for its own webhooks.
- `redact`: a rule that hides what the caller may not read; `[name]` applies to each row.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tremula.requests.row import (
    ALL_EFFECTS,
    BOUNDED,
    BY_CONTENT,
    GROWS,
    INTERNAL,
    MUTATION,
    PAGE,
    PARKED,
    READ,
    SEARCH,
    STREAM,
    Request,
)

if TYPE_CHECKING:
    from tremula.requests.types import groups as t
    from tremula.requests.types.base import (
        AfterId,
        AfterName,
        Changed,
        Count,
        Done,
        Effects,
        Headers,
        Level,
        Limit,
        Search,
        Start,
    )


@Request(
    "group.define",
    MUTATION,
    "hooks.replicated.transitions:define",
    "group.define()",
    BOUNDED,
    revocable=True,
    guard="group",
    also="pattern",
)
def group_define(
    group: str,
    pattern: str,
    partitions: Count,
    start: Start,
    version: Count,
    options: t.GroupOptions | None = None,
) -> t.Floor:
    """Create or redefine a consumer group. `partitions` is a power of two, and 1 for a competing
    group."""


@Request(
    "group.remove",
    MUTATION,
    "pubsub.groups:delete_group",
    "group.manage()",
    BOUNDED,
    revocable=True,
    guard="group",
    also="contents",
)
def group_remove(group: str) -> Done:
    """Delete a consumer group."""


@Request(
    "group.join",
    MUTATION,
    "pubsub.consumer_groups.membership:join",
    "group.work()",
    BOUNDED,
    revocable=True,
    guard="group",
    also="session",
    arguments_since=(13,),
    is_urgent=True,
)
def group_join(
    group: str,
    member: str,
    ttl_ms: Count,
    predecessor: str | None = None,
    if_absent: bool | None = None,
) -> t.Deadline:
    """Join a group, optionally as the successor of another member. Use a new member name for each
    process: an existing name takes over its holder's work. A predecessor keeps its partitions until
    it releases them, and gets no new ones. With `if_absent`, an existing name is rejected with
    `already_joined`."""


@Request(
    "group.keepalive",
    MUTATION,
    "pubsub.consumer_groups.membership:keepalive",
    "member()",
    BOUNDED,
    revocable=True,
    guard="member",
    is_urgent=True,
)
def group_keepalive(member: str) -> t.Deadline:
    """Extend a member's session. After `fenced` or `unknown_member`, join again."""


@Request(
    "group.extend", INTERNAL, "pubsub.consumer_groups.membership:extend", "", BOUNDED, since=15
)
def group_extend(member: str) -> t.Deadline:
    """Extend the session of a node's hooks by four times its TTL, while commits are slow."""


@Request(
    "group.leave_after",
    INTERNAL,
    "pubsub.consumer_groups.checkpoint:leave_after",
    "",
    BOUNDED,
    since=15,
)
def group_leave_after(member: str, group: str, partition: int, revision: int) -> bool:
    """Remove a slow node's member from a group if its last checkpoint has completed this event."""


@Request(
    "group.enter", INTERNAL, "pubsub.consumer_groups.handing_over:enter", "", BOUNDED, since=15
)
def group_enter(
    group: str,
    member: str,
    ttl_ms: Count,
    predecessor: str | None,
    declaration: list[Count],
    keys: list[Count],
) -> list[int]:
    """Join with a declaration, and replace the earlier members of the same worker."""


@Request(
    "group.declare", INTERNAL, "pubsub.consumer_groups.handing_over:declare", "", BOUNDED, since=15
)
def group_declare(
    group: str, member: str, declaration: list[Count] | None, held: list[list[Count]]
) -> None:
    """Change a member's status, or narrow its handovers to the keys that it still holds."""


@Request(
    "group.suspect", INTERNAL, "pubsub.consumer_groups.handing_over:suspect", "", BOUNDED, since=15
)
def group_suspect(memberships: list[list[str]]) -> int:
    """Move the partitions of members that seem to have failed."""


@Request(
    "group.renew",
    MUTATION,
    "pubsub.consumer_groups.membership:renew",
    "members()",
    BOUNDED,
    since=10,
    guard="member",
    is_urgent=True,
)
def group_renew(members: list[str]) -> list[str]:
    """Extend the sessions of several members. Return those that have none."""


@Request(
    "group.leave",
    MUTATION,
    "pubsub.consumer_groups.membership:leave",
    "member()",
    BOUNDED,
    revocable=True,
    guard="member",
    wakes_fetches=True,
)
def group_leave(member: str, group: str | None = None) -> int:
    """Leave one group, or all. Return the number of groups left. Unlike an expired session, it does
    not count as a delivery of leased events."""


@Request(
    "group.expire",
    INTERNAL,
    "pubsub.consumer_groups.membership:expire",
    "",
    BOUNDED,
    revocable=True,
    wakes_fetches=True,
)
def group_expire(elapsed_ms: Count) -> int:
    """Remove members whose sessions expired, and return their number."""


@Request("group.purge", INTERNAL, "pubsub.consumer_groups.purging:purge", "", BOUNDED, since=10)
def group_purge(elapsed_ms: Count) -> int:
    """Delete some dead letters of removed groups, and return their number."""


@Request(
    "group.advance", INTERNAL, "pubsub.consumer_groups.idle_floors:advance", "", BOUNDED, since=10
)
def group_advance(to: Count, readers: list[tuple[str, str, str | None, Count]]) -> int:
    """Move the floors of idle groups past events that are not for them."""


@Request("group.rebalance", INTERNAL, "pubsub.consumer_groups.membership:rebalance", "", BOUNDED)
def group_rebalance(elapsed_ms: Count) -> int:
    """Rebalance the groups whose cooldown has ended, and return their number."""


@Request(
    "group.checkpoint",
    MUTATION,
    "hooks.replicated.completion:checkpoint",
    "complete()",
    BY_CONTENT,
    revocable=True,
    guard="group",
    nests="effects",
    vetoed=ALL_EFFECTS,
    handles="checkpoint",
    halve="cluster.core.server.splitting:halve_checkpoint",
    arguments_since=(13, 14, 15, 15),
    is_urgent=True,
)
def group_checkpoint(
    group: str,
    member: str,
    partitions: list[t.PartitionProgress],
    effects: list[t.CheckpointEffects],
    chains: list[list[int]] | None = None,
    notes: list[list[int]] | None = None,
    orders: list[list[int]] | None = None,
    debts: list[list[int]] | None = None,
) -> list[list[Any]]:
    """Commit a member's progress together with its effects. Return the rejected effects. It is
    atomic and safe to retry. It must complete each revision whose attempt it reports. A chain is a
    partition followed by events that depend on each other, in order. If the `kv.check` of one
    fails, that one and the rest are returned and not completed. The progress of such a partition
    must list all completed events, also below its floor. Only the nodes send `notes`, for hooks on
    keys, and `orders`: chains of all events, which are cut where a dead letter or the quota does
    not fit. They also send `debts`: what each key has used of `rate_per_key`."""


@Request("group.consume", STREAM, "cluster.core.server.consumption:consume", "group.work()")
def group_consume(group: str, member: str, credits: Count, packed: bool | None = None) -> None:
    """Stream the events and assignment changes of a member of a partitioned group."""


@Request(
    "group.fetch",
    PARKED,
    "pubsub.consumer_groups.competing:fetch",
    "group.work()",
    BOUNDED,
    redact="fetched",
)
def group_fetch(
    group: str,
    member: str,
    events_max: Count,
    bytes_max: Count,
    *,
    wait_ms: Count | None = None,
    tells_lease: bool | None = None,
    packed: bool | None = None,
    tells_unreadable: bool | None = None,
) -> t.Lease:
    """Lease events of a competing group, waiting up to `wait_ms` if there are none. If events come
    when the connection has been silent for 2 s, the result is empty: fetch again."""


@Request(
    "group.settle",
    MUTATION,
    "pubsub.consumer_groups.competing:settle",
    "complete()",
    BY_CONTENT,
    guard="group",
    nests="effects",
    vetoed=ALL_EFFECTS,
    wakes_fetches=True,
    handles="settle",
    halve="cluster.core.server.splitting:halve_settle",
    is_urgent=True,
)
def group_settle(
    group: str,
    member: str,
    answers: list[t.Acknowledgement],
    effects: list[tuple[int, Effects] | tuple[int, Effects, str]],
) -> list[t.Refusal]:
    """Acknowledge leased events, and apply the effects given for their revisions."""


@Request(
    "group.ack",
    MUTATION,
    "pubsub.consumer_groups.competing:ack",
    "group.work()",
    BOUNDED,
    since=10,
    guard="group",
    wakes_fetches=True,
    is_urgent=True,
)
def group_ack(group: str, member: str, leases: list[t.LeaseAcks]) -> list[t.Refusal]:
    """Acknowledge leased events without effects. It is a compact form of `group.settle`. It takes
    up to 1,000 revisions."""


@Request(
    "lease.expire",
    INTERNAL,
    "pubsub.consumer_groups.competing:expire",
    "",
    BOUNDED,
    wakes_fetches=True,
)
def lease_expire(elapsed_ms: Count) -> int:
    """Release the events whose leases expired, and return their number."""


@Request(
    "group.seek",
    MUTATION,
    "hooks.replicated.key_outcomes:seek",
    "group.manage()",
    BOUNDED,
    revocable=True,
    wakes_fetches=True,
    also="contents",
    for_deployer="group",
)
def group_seek(group: str, start: Start) -> t.Floor:
    """Move a group to another position in the log."""


@Request(
    "group.pause",
    MUTATION,
    "pubsub.consumer_groups.group_control:pause",
    "group.manage()",
    BOUNDED,
    for_deployer="group",
)
def group_pause(group: str) -> Changed:
    """Stop delivering events to a group."""


@Request(
    "group.resume",
    MUTATION,
    "hooks.replicated.handler_groups:resume",
    "group.manage()",
    BOUNDED,
    wakes_fetches=True,
    for_deployer="group",
)
def group_resume(group: str) -> Changed:
    """Resume a paused group. It stays held while its handler is disabled."""


@Request(
    "group.skip",
    MUTATION,
    "hooks.replicated.key_outcomes:skip",
    "group.manage()",
    BOUNDED,
    also="contents",
    for_deployer="group and event",
)
def group_skip(group: str, revision: Count) -> Changed:
    """Mark an event as complete without handling it."""


@Request(
    "group.dismiss",
    MUTATION,
    "pubsub.consumer_groups.losses:dismiss",
    "group.manage()",
    BOUNDED,
    since=17,
    for_deployer="group",
)
def group_dismiss(group: str) -> int:
    """End the report of the events that a group has lost to retention, and return their number."""


@Request(
    "group.discard",
    MUTATION,
    "pubsub.groups:delete_dead_letters",
    "group.manage()",
    BOUNDED,
    revocable=True,
    also="letters",
    halve="cluster.core.server.splitting:halve_dead_letters",
    for_deployer="group",
)
def group_discard(group: str, revisions: list[Count]) -> int:
    """Delete dead letters, and return their number."""


@Request(
    "group.describe",
    SEARCH,
    "cluster.core.server.consumption:describe",
    "group.read()",
    for_deployer="group",
)
def group_describe(group: str) -> t.GroupDetails:
    """Describe a consumer group."""


@Request("group.lost", READ, "cluster.core.server.consumption:lost_events", "group.read()")
def group_lost(group: str) -> int:
    """Return how many events retention has deleted before the group completed them. This is `lost`
    of `group.describe`, but cheap enough for consumers to poll."""


@Request(
    "group.list", SEARCH, "cluster.core.server.consumption:list_groups", "observe", paged_by="name"
)
def group_list(
    after: AfterName | None = None,
    limit: Limit | None = None,
    level: Level | None = None,
    search: Search | None = None,
) -> list[t.Group]:
    """List the consumer groups."""


@Request("totals", SEARCH, "cluster.core.server.totals:totals", "observe")
def totals() -> t.Totals:
    """Add up the lag, waiting jobs and failures of all groups and queues."""


@Request(
    "dlq.list",
    SEARCH,
    "cluster.core.server.listings:letters",
    "group.read()",
    redact="[letter]",
    for_owner="letters",
    for_deployer="group",
)
def dlq_list(
    group: str, after: AfterId | None = None, limit: Limit | None = None
) -> list[t.DeadLetter]:
    """List the dead letters of a group by revision."""


@Request(
    "dlq.show",
    PAGE,
    "cluster.core.server.listings:letter",
    "group.read()",
    also="letter",
    redact="letter",
    for_owner="letter",
    for_deployer="group",
)
def dlq_show(group: str, revision: Count) -> t.DeadLetterRecord:
    """Describe a dead letter."""


@Request(
    "dlq.edit",
    MUTATION,
    "cluster.core.machine.dead_letters:edit",
    "letter.edit()",
    GROWS,
    revocable=True,
    for_deployer="group and edit",
)
def dlq_edit(
    group: str,
    revision: Count,
    payload: bytes,
    content_type: str | None = None,
    headers: Headers | None = None,
) -> Done:
    """Replace the content that a redrive of a dead letter delivers."""


@Request(
    "dlq.redrive",
    MUTATION,
    "pubsub.consumer_groups.dead_letters:redrive",
    "group.manage()",
    GROWS,
    arguments_since=(13,),
    audit="",
    wakes_fetches=True,
    also="letters",
    halve="cluster.core.server.splitting:halve_dead_letters",
    for_deployer="group",
)
def dlq_redrive(group: str, revisions: list[Count], force: bool | None = None) -> list[t.Redriven]:
    """Deliver dead letters to their group again. Each becomes a `hooks.group.event_redriven` event
    for that group alone; a job keeps its id. An event stays a dead letter if its handler has got a
    later one of its key, unless `force` is true. After `partly_applied`, repeat the request."""


@Request(
    "replay.start",
    MUTATION,
    "pubsub.consumer_groups.replays:start",
    "group.manage()",
    GROWS,
    audit="",
    also="pattern",
    for_deployer="group and replay",
)
def replay_start(
    group: str,
    from_revision: Count,
    to_revision: Count | None = None,
    options: t.ReplayOptions | None = None,
) -> int:
    """Deliver a range of the log to a group again. Return the id of the replay. Each matching event
    becomes a `hooks.group.event_replayed` event for that group alone."""


@Request(
    "replay.cancel",
    MUTATION,
    "pubsub.consumer_groups.replays:cancel",
    "groups()",
    BOUNDED,
    for_deployer="replay",
)
def replay_cancel(id: Count) -> bool:
    """Cancel a replay. Return whether it was still running."""


@Request("replay.step", INTERNAL, "pubsub.consumer_groups.replays:step", "", GROWS)
def replay_step(id: Count, events_max: Count) -> int:
    """Continue a replay, and return the number of events replayed."""


@Request("replay.list", PAGE, "cluster.core.server.listings:replays_", "observe", redact="[replay]")
def replay_list() -> list[t.Replay]:
    """List the running and recently finished replays."""


@Request(
    "replay.show",
    READ,
    "cluster.core.server.listings:replay",
    "groups()",
    redact="[replay]",
    for_deployer="replay",
)
def replay_show(id: Count) -> list[t.Replay]:
    """Describe one replay. The list is empty if it is no longer kept."""
