"""Invariants of consumer groups: a cursor goes back only by a seek, fencing tokens only rise, and a
fenced member changes nothing. Competing groups have further rules (`simulation.node.competing`).

The first node to apply an index supplies the state after it. Fencing is checked against the tables
before and after, not against the product's responses.

The observer calls `CursorChecker.advance` for each *step*, which is the log entries since its last
call. `step_of` extracts what those entries requested, and every change in the tables must be
justified by such a request. A partition's cursor is its *floor*, the revision up to which all of
its events are completed. A member is *fenced* if it uses the token of a partition that it has lost.
A *sleeping* group is idle and has no partition rows.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import apsw

from cluster.core.machine import operations
from cluster.core.machine.operations import MEMBERSHIP
from cluster.core.raft.log import LogEntry
from hooks.configuration.definition import NODE_SEPARATOR, group_name, handler_of
from pubsub.consumer_groups.idle_floors import Idle
from pubsub.group_state import call_table
from pubsub.group_state.group_tables import ACTIVE
from pubsub.group_state.heirs import heirs_of
from pubsub.log import event_at
from simulation.node.competing import CompetingState, Settlement, check_competing, read_competing
from simulation.node.sleepers import SleeperChecker, check_no_event
from simulation.violation import Violation
from tremula.events.addressing import CALLED
from tremula.values.rejection import Rejection

# An entry is decoded only if its bytes contain one of these, or if it changes the members.
_OPERATIONS = (
    b"group.",
    b"lease.expire",
    b"webhook.",
    b"hook.enable",
    b"hook.forget",
    b"hook.deploy",
    b"hook.calls_ended",
)
_ROWS = """
SELECT g.id, g.name, g.token, completed, dead, partition, p.token, owner, floor,
    (SELECT count(*) FROM group_completions AS c
     WHERE c.group_id = g.id AND c.partition = p.partition),
    (SELECT json_group_object(member, first_token) FROM group_handovers AS h
     WHERE h.group_id = g.id AND h.partition = p.partition)
FROM consumer_groups AS g JOIN group_partitions AS p ON p.group_id = g.id
WHERE g.id NOT IN (SELECT group_id FROM job_queues) ORDER BY g.id, partition
"""
_UNSTORED = f"""
SELECT id, name, token, completed, dead, partitions, revision
FROM consumer_groups JOIN group_sleepers ON group_id = id WHERE state != {ACTIVE}
"""


class PartitionColumns(NamedTuple):
    """The checked columns of a partition."""

    token: int
    owner: str | None
    floor: int
    completions: int  # above the floor
    handovers: str = "{}"  # JSON: the first token of each member that has one


class GroupColumns(NamedTuple):
    """The checked columns of a group."""

    name: str
    token: int
    counts: tuple[int, int]  # completed, dead
    partitions: dict[int, PartitionColumns]
    competing: CompetingState | None = None
    is_unstored: bool = False  # asleep or only woken; `SleeperChecker` checks its floor


class Claim(NamedTuple):
    """A checkpoint's claim about one partition."""

    group: str
    member: str
    partition: int
    token: int
    floor: int


class GroupChanges(NamedTuple):
    """The changes to groups that some entries request."""

    moves: frozenset[str]  # groups that are sought or removed
    claims: list[Claim]
    settlements: list[tuple[str, Settlement]]
    skips: list[tuple[str, int]]
    removed_members: frozenset[str]  # removed members, whose own groups are removed too
    advances: list[tuple[int, Idle]]  # to which revision, for which reader
    defined: frozenset[str] = frozenset()  # groups of handlers, which a deploy may rebuild
    ended_calls: Sequence[tuple[str, int, list[int]]] = ()  # with their group and partition


class CursorChecker:
    """The groups of the cluster at the newest observed index."""

    def __init__(self) -> None:
        self.index = 1
        self.groups: dict[int, GroupColumns] = {}  # by id: no id is used twice
        self._newest_id = 0
        self._sleepers = SleeperChecker()

    def advance(self, index: int, entries: Sequence[LogEntry], connection: apsw.Connection) -> None:
        """Check the step to `index`.

        `entries` led there, and `connection` shows the resulting state.
        """
        is_contiguous = len(entries) == index - self.index
        self.index = index
        self._sleepers.check(connection)
        if not is_contiguous:  # a snapshot from an unobserved node
            self.groups = read_groups(connection)
        elif any(map(_affects_groups, entries)):
            step = step_of(entries)
            for to, reader in step.advances:
                check_no_event(connection, reader.group, reader.pattern, reader.after, to)
            for revision in (each for *_, revisions in step.ended_calls for each in revisions):
                _check_ended_call(connection, revision)
            # A group of hooks also hands positions back to the hooks that leave it.
            heirs = (heirs_of(connection, name) for name in step.defined)
            step = step._replace(defined=step.defined.union(*heirs))
            self.check(step, read_groups(connection))

    def check(self, step: GroupChanges, after: dict[int, GroupColumns]) -> None:
        """Check that a step changed only what it was allowed to."""
        for group_id, group in self.groups.items():
            if group_id in after:
                _check_group(group, after[group_id], step)
            elif (
                group.name not in step.moves
                and group.name.partition(NODE_SEPARATOR)[2] not in step.removed_members
            ):
                raise Violation(f"group {group.name} disappeared without a request to remove it")
        for group_id in after:
            if group_id not in self.groups and group_id <= self._newest_id:
                raise Violation(f"the group id {group_id} is used again")
        self._newest_id = max(self._newest_id, *after, 0)
        self.groups = after


def read_groups(connection: apsw.Connection) -> dict[int, GroupColumns]:
    """Read all groups of a state, except those of queues."""
    groups: dict[int, GroupColumns] = {}
    for group_id, name, last, completed, dead, number, *partition in connection.execute(_ROWS):
        group = groups.get(group_id)
        if group is None:
            group = groups[group_id] = GroupColumns(name, last, (completed, dead), {})
        group.partitions[number] = PartitionColumns(*partition)
    for group_id, name, last, completed, dead, count, floor in connection.execute(_UNSTORED):
        partitions = dict.fromkeys(range(count), PartitionColumns(0, None, floor, 0))
        groups[group_id] = GroupColumns(name, last, (completed, dead), partitions, is_unstored=True)
    for group_id, competing in read_competing(connection).items():
        groups[group_id] = groups[group_id]._replace(competing=competing)
    return groups


def step_of(entries: Sequence[LogEntry]) -> GroupChanges:
    """Collect the changes to groups that `entries` request."""
    moves: list[str] = []
    defined: list[str] = []
    claims: list[Claim] = []
    settlements: list[tuple[str, Settlement]] = []
    skips: list[tuple[str, int]] = []
    advances: list[tuple[int, Idle]] = []
    ended_calls: list[tuple[str, int, list[int]]] = []
    for name, args in _operations(entries):
        if name in ("group.seek", "group.remove"):
            moves.append(args[0])
        elif name in ("webhook.delete", "hook.forget") or (name == "hook.enable" and any(args[1:])):
            moves.append(group_name(args[0]))
        elif name == "group.define" and handler_of(args[0]):
            defined.append(args[0])
        elif name == "group.checkpoint":
            group, member, partitions, *_ = args
            claims += [Claim(group, member, *item[:3]) for item in partitions]
        elif name == "group.settle":
            settlements += [(args[0], Settlement(*item[:2])) for item in args[2]]
        elif name == "group.skip":
            skips.append((args[0], args[1]))
        elif name == "group.advance":
            advances += [(args[0], Idle(*reader)) for reader in args[1]]
        elif name == "hook.calls_ended":
            ended_calls.append((args[0], args[1], args[2]))
    return GroupChanges(
        frozenset(moves),
        claims,
        settlements,
        skips,
        _removed_members(entries),
        advances,
        frozenset(defined),
        ended_calls,
    )


def _check_ended_call(connection: apsw.Connection, revision: int) -> None:
    event = event_at(connection, revision)
    if (event and event.topic != CALLED) or call_table.find_waiting(connection, revision):
        raise Violation(f"the completion of event {revision} is forgotten, and it could run again")


def _removed_members(entries: Iterable[LogEntry]) -> frozenset[str]:
    """Return the members that were removed."""
    changes = [
        operations.unseal(entry.command[1:]) or []
        for entry in entries
        if entry.command[:1] == bytes((MEMBERSHIP,))
    ]
    # Items 3 and 4 of a membership entry are the kind of change and the node.
    return frozenset(change[4] for change in changes if change[3:4] == ["removed"])


def _affects_groups(entry: LogEntry) -> bool:
    is_membership = entry.command[:1] == bytes((MEMBERSHIP,))
    return is_membership or any(operation in entry.command for operation in _OPERATIONS)


def as_settle(name: str, args: Any) -> tuple[str, Any]:
    """Return an operation, with a `group.ack` as the `group.settle` that it stands for."""
    if name != "group.ack":
        return name, args
    group, member, leases = args
    items = [[each, token, "ack", None] for token, revisions in leases for each in revisions]
    return "group.settle", [group, member, items, []]


def _operations(entries: Iterable[LogEntry]) -> Iterator[tuple[str, list]]:  # type: ignore[type-arg]
    """Yield the name and arguments of each operation in the entries that may affect groups.

    A regular entry starts with a zero byte, and item 3 of its body lists its operations.
    """
    for entry in entries:
        if entry.command[:1] == b"\x00" and _affects_groups(entry):
            for payload in (operations.unseal(entry.command[1:]) or [0, 0, 0, []])[3]:
                operation = operations.unpack(payload)
                if not isinstance(operation, Rejection):
                    yield as_settle(*operations.unwrapped(operation[2], operation[3]))


def _check_group(before: GroupColumns, after: GroupColumns, step: GroupChanges) -> None:
    """Check a group's tokens, and that a request justifies each change of its partitions."""
    name = before.name
    tokens = [partition.token for partition in after.partitions.values() if partition.owner]
    if len(set(tokens)) != len(tokens) or max(tokens, default=0) > after.token:
        raise Violation(f"group {name} issued a token twice: {tokens}, last {after.token}")
    if after.token < before.token:
        raise Violation(f"the last token of group {name} went from {before.token} back")
    # A deploy may rebuild the partitions of a group that has no owners.
    if name in step.defined and not any(each.owner for each in before.partitions.values()):
        return
    if list(after.partitions) != list(before.partitions):
        raise Violation(f"group {name} has other partitions than it was defined with")
    moved = name in step.moves
    if before.competing is not None:
        _check_competing_group(before, after, step, moved=moved)
        return
    claims = [claim for claim in step.claims if claim.group == name]
    # The counts may change only after a skip, or a checkpoint that was not fenced.
    honoured = skipped = any(group == name for group, _ in step.skips)
    for number, partition in after.partitions.items():
        mine = [claim for claim in claims if claim.partition == number]
        valid = [claim for claim in mine if _is_valid(claim, before.partitions[number])]
        honoured = honoured or bool(valid)
        valid += _advances(step, name, before.partitions[number], valid)
        if not (moved or before.is_unstored or after.is_unstored):
            where = f"{name}/{number}"
            is_edited = skipped or any(each[:2] == (name, number) for each in step.ended_calls)
            _check_partition(where, before.partitions[number], partition, valid, skipped=is_edited)
    if not moved and not honoured and after.counts != before.counts:
        raise Violation(f"group {name} counts {after.counts}, all checkpoints were fenced")


def _check_competing_group(
    before: GroupColumns, after: GroupColumns, step: GroupChanges, *, moved: bool
) -> None:
    name, now = before.name, after.competing
    if now is None or before.competing is None:
        raise Violation(f"group {name} has no cursor any more")
    (partition,) = after.partitions.values()
    floor = min([now.cursor + 1, *now.tokens]) - 1
    if partition.owner is not None or partition.floor != floor:
        raise Violation(f"the low watermark of {name} is {floor}, and its row is {partition}")
    if not moved:
        settlements = [settlement for group, settlement in step.settlements if group == name]
        skips = {revision: None for group, revision in step.skips if group == name}
        check_competing(name, before.token, before.competing, now, settlements, skips)
        old_floor = before.partitions[0].floor
        if partition.floor < old_floor:
            raise Violation(f"the floor of {name} went from {old_floor} back to {partition.floor}")


def _advances(
    step: GroupChanges, group: str, before: PartitionColumns, claims: list[Claim]
) -> list[Claim]:
    """Return a claim for each `group.advance` that may have moved this partition's floor.

    That operation moves the floors of idle groups without a checkpoint.
    """
    floor, found = max([before.floor, *(claim.floor for claim in claims)]), []
    for to, reader in step.advances:
        if reader.group == group and reader.after <= floor < to:
            found.append(Claim(group, reader.member or "", -1, before.token, floor := to))
    return found


def _is_valid(claim: Claim, before: PartitionColumns) -> bool:
    """Return whether the claim can be that of an owner, or of a former one that holds keys.

    A later token may stem from the same step.
    """
    first_token = json.loads(before.handovers).get(claim.member)
    if first_token is not None and claim.token >= first_token:
        return True
    if claim.token == before.token:
        return claim.member == before.owner
    return claim.token > before.token


def _check_partition(
    where: str,
    before: PartitionColumns,
    after: PartitionColumns,
    valid: list[Claim],
    *,
    skipped: bool,
) -> None:
    # A group that sleeps and is stored again in one step has partitions without owners or tokens.
    if after.token < before.token and (after.token or after.owner):
        raise Violation(f"the token of {where} went from {before.token} back to {after.token}")
    if after.token == before.token and after.owner not in (before.owner, None):
        raise Violation(f"{where} went to {after.owner} under the token of {before.owner}")
    if after.floor < before.floor:
        raise Violation(f"the cursor of {where} went from {before.floor} back to {after.floor}")
    if after.floor > max([before.floor, *(claim.floor for claim in valid)]):
        raise Violation(f"the cursor of {where} is at {after.floor}, which no owner checkpointed")
    if not valid and not skipped and after.completions != before.completions:
        raise Violation(f"{where} has other completions, all checkpoints were fenced")
