"""The operations that define, move and delete a consumer group or its dead letters.

Operations (first argument `apply`) change the replicated state and return a value or a Rejection.
Only the state machine calls them. The reads are in `group_reads`.

The other operations are in `membership` (joining and leaving), `checkpoint` (progress) and
`group_control` (operator commands). Competing groups are in `competing`.

A partition's *floor* is the revision up to which all of its events are completed. *Completions* are
the events above the floor that have finished out of order. A *token* is a fencing token: it changes
with the partition's owner, so that the checkpoints of a former owner are rejected.
"""

from typing import Any, Final

import apsw

from pubsub import history, log, loops, released_loops
from pubsub.apply import Apply
from pubsub.consumer_groups import losses, membership, purging, replays, sleeping
from pubsub.group_state import (
    backoff,
    call_table,
    competing_tables,
    conflict_queues,
    contention,
    dead_letter_copies,
    deadlines,
    event_jobs,
    failed_changes,
    first_failures,
    given_up,
    group_settings,
    handovers,
    inheritance,
    job_definitions,
    job_overlaps,
    job_retention,
    job_tables,
    key_rates,
    leasing_groups,
    rates,
    released_reservations,
    reservations,
    run_inputs,
    timer_table,
    worker_losses,
)
from pubsub.group_state import group_tables as tables
from pubsub.group_state.group_settings import Settings
from pubsub.group_state.group_tables import Group, unknown_group
from pubsub.retention_rules import compacted
from tremula.events.topics import (
    validate_joined_patterns,
    validate_name,
    validate_pattern,
    validate_topic,
)
from tremula.groups.assignment import Partition
from tremula.limits.events import (
    DEAD_LETTERS_WRITTEN_MAX,
    GROUPS_MAX,
    PARTITIONS_MAX,
    READ_ROWS_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

SCHEMA: Final = (
    tables.SCHEMA
    + group_settings.SCHEMA
    + membership.SCHEMA
    + handovers.SCHEMA
    + key_rates.SCHEMA
    + competing_tables.SCHEMA
    + dead_letter_copies.SCHEMA
    + purging.SCHEMA
    + replays.SCHEMA
    + losses.SCHEMA
    + inheritance.SCHEMA
    + released_reservations.SCHEMA
    + reservations.SCHEMA
    + contention.SCHEMA
    + conflict_queues.SCHEMA
    + sleeping.SCHEMA
    + job_tables.SCHEMA
    + backoff.SCHEMA
    + deadlines.SCHEMA
    + event_jobs.SCHEMA
    + rates.SCHEMA
    + job_definitions.SCHEMA
    + job_overlaps.SCHEMA
    + job_retention.SCHEMA
    + failed_changes.SCHEMA
    + first_failures.SCHEMA
    + worker_losses.SCHEMA
    + given_up.SCHEMA
    + run_inputs.SCHEMA
    + released_loops.SCHEMA
    + loops.SCHEMA
    + call_table.SCHEMA
    + timer_table.SCHEMA
)
_TABLES_BY_GROUP: Final = (
    *tables.TABLES_BY_GROUP,
    *group_settings.TABLES_BY_GROUP,
    *membership.TABLES_BY_GROUP,
    *handovers.TABLES_BY_GROUP,
    *key_rates.TABLES_BY_GROUP,
    *competing_tables.TABLES_BY_GROUP,
    *dead_letter_copies.TABLES_BY_GROUP,
    *replays.TABLES_BY_GROUP,
    *losses.TABLES_BY_GROUP,
    *inheritance.TABLES_BY_GROUP,
    *job_tables.TABLES_BY_GROUP,
    *event_jobs.TABLES_BY_GROUP,
    *job_definitions.TABLES_BY_GROUP,
    *job_overlaps.TABLES_BY_GROUP,
    *job_retention.TABLES_BY_GROUP,
    *failed_changes.TABLES_BY_GROUP,
    *first_failures.TABLES_BY_GROUP,
    *worker_losses.TABLES_BY_GROUP,
    *given_up.TABLES_BY_GROUP,
    *timer_table.TABLES_BY_GROUP,
)


def define(
    apply: Apply,
    group: Any,
    pattern: Any,
    partitions: Any,
    start: Any,
    version: Any,
    options: Any = None,
    *,
    may_sleep: bool = False,
    may_join_patterns: bool = False,
) -> int | Rejection:
    """Create a group, or confirm or update its definition. Return its lowest floor.

    `start` ("latest", "earliest", a first revision or `["time", wall_ms]`) applies only to a new
    group. The mode and the number of partitions (1 for a competing group) never change. The pattern
    and the other options (`group_settings`) change with a higher `version`. Given options replace
    all earlier ones; nil keeps them. With `may_sleep`, the caller lets the group be suspended while
    it is idle (`sleeping`), and it does not count against `GROUPS_MAX`.
    """
    validate = validate_joined_patterns if may_join_patterns else validate_pattern
    problem = validate_name(group, "group") or validate(pattern)
    if problem:
        return malformed(problem)
    if not is_count(partitions, 1) or partitions > PARTITIONS_MAX or partitions & (partitions - 1):
        return malformed(f"partitions: expected a power of two up to {PARTITIONS_MAX}")
    if not is_count(version):
        return malformed("version: expected a non-negative integer")
    settings = group_settings.parse(options)
    if isinstance(settings, Rejection):
        return settings
    row = tables.load_group(apply.connection, group)
    if row is None:
        if settings.is_competing and partitions != 1:
            return malformed("partitions: must be 1 for a competing group")
        named = None if options is None else settings
        return create(apply, group, pattern, partitions, start, version, named, may_sleep=may_sleep)
    if refused := group_settings.refuse_queue(apply.connection, row.id):
        return refused
    known = group_settings.load(apply.connection, row.id)
    if options is None:
        settings = known
    if settings.mode != known.mode:
        return Rejection("mode_fixed", f'group "{group}" is {known.mode}; this cannot be changed')
    if row.partitions != partitions:
        return Rejection(
            "partitions_fixed",
            f'group "{group}" has {row.partitions} partitions; cannot change to {partitions}',
        )
    is_same = pattern == row.pattern and settings == known
    if version < row.version or (version == row.version and not is_same):
        return Rejection(
            "definition_conflict",
            f'group "{group}" is defined with pattern "{row.pattern}" at version {row.version}; '
            "another definition needs a higher version",
        )
    if version > row.version:
        apply.connection.execute(
            "UPDATE consumer_groups SET pattern = ?, version = ? WHERE id = ?",
            (pattern, version, row.id),
        )
        if apply.version >= tables.CHANGES_NAMED_SINCE:  # its readers may be idle
            tables.record_change(apply, row.name)
    if settings != known:
        group_settings.store(apply.connection, row.id, settings)
    return _floor_of(apply.connection, row)


def delete_group(apply: Apply, group: Any) -> bool | Rejection:
    """Delete a group and all its state, so that it no longer holds back retention."""
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    if refused := group_settings.refuse_queue(apply.connection, row.id):
        return refused
    if sleeping.status(apply.connection, row.name) is not None:
        detail = f'group "{row.name}" belongs to a webhook: use `cluster webhook delete`'
        return Rejection("handler_in_use", detail)
    delete_group_rows(apply, row)
    return True


def delete_group_rows(apply: Apply, row: Group) -> None:
    """Delete the rows of a group."""
    for table in _TABLES_BY_GROUP:
        apply.connection.execute(f"DELETE FROM {table} WHERE group_id = ?", (row.id,))
    purging.start(apply, row.id)
    apply.connection.execute("DELETE FROM consumer_groups WHERE id = ?", (row.id,))
    tables.record_change(apply, row.name)


def seek(apply: Apply, group: Any, start: Any) -> int | Rejection:
    """Move a group to `start` (as in `define`), and return the new floor of all partitions.

    Owners keep their partitions but get new tokens, so checkpoints of in-flight work are rejected.
    A competing group loses all leases and pending redeliveries. Events that are read again apply
    their effects again.
    """
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    if refused := group_settings.refuse_queue(apply.connection, row.id):
        return refused
    floor = _start_floor(apply, row.name, row.pattern, start)
    if isinstance(floor, Rejection):
        return floor
    sleeping.activate(apply, row)
    inheritance.discard(apply, row)
    losses.record_start(apply, row.id, row.pattern, floor)
    first_failures.forget(apply.connection, row.id)
    worker_losses.forget(apply.connection, row.id)
    given_up.forget(apply.connection, row.id)
    apply.connection.execute("DELETE FROM group_completions WHERE group_id = ?", (row.id,))
    if group_settings.load(apply.connection, row.id).is_competing:
        competing_tables.reset(apply.connection, row.id, floor)
        tables.store_partitions(apply.connection, row.id, [Partition(0, None, 0, None, floor)])
        tables.record_change(apply, row.name)
        return floor
    token = row.token
    moved: list[Partition] = []
    for partition in tables.load_partitions(apply.connection, row.id):
        token += 1
        moved.append(partition._replace(floor=floor, token=token))
    tables.store_partitions(apply.connection, row.id, moved)
    handovers.fence(apply.connection, row.id, moved)
    tables.store_token(apply.connection, row.id, token)
    tables.record_change(apply, row.name)
    return floor


def delete_dead_letters(apply: Apply, group: Any, revisions: Any) -> int | Rejection:
    """Delete dead letters and return how many. Events that waited for free slots then take them."""
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    if not tables.are_revisions(revisions):
        return malformed(f"revisions: expected a list of at most {READ_ROWS_MAX} revisions")
    if problem := tables.check_deletion(apply, row.id, revisions, counts_copies=True):
        return problem
    deleted = [
        each for each in revisions if tables.delete_dead_letter(apply.connection, row.id, each)
    ]
    for revision in deleted:
        if fired := timer_table.unmark_dead(apply.connection, row.id, revision):
            timer_table.delete_fired(apply.connection, fired)
    discarded = len(deleted)
    if group_settings.load(apply.connection, row.id).is_queue:
        job_tables.discard(apply.connection, row.id, deleted, apply.version)
    apply.connection.execute(
        "UPDATE consumer_groups SET dead_held = dead_held - ? WHERE id = ?", (discarded, row.id)
    )
    competing = leasing_groups.load(apply, row.name)
    if competing is not None:
        competing.flush_dead_letters(DEAD_LETTERS_WRITTEN_MAX)
        competing.store()
    return discarded


def create(
    apply: Apply,
    group: str,
    pattern: str,
    partitions: int,
    start: Any,
    version: int,
    settings: Settings | None,
    *,
    may_sleep: bool = False,
) -> int | Rejection:
    """Insert a new group from validated arguments, and return its floor."""
    execute = apply.connection.execute
    total = 0 if may_sleep else int(execute("SELECT count(*) FROM consumer_groups").get)
    if total >= GROUPS_MAX and total - sleeping.count(apply.connection) >= GROUPS_MAX:
        return Rejection("limit_exceeded", f"a cluster has at most {GROUPS_MAX} consumer groups")
    floor = _start_floor(apply, group, pattern, start)
    if isinstance(floor, Rejection):
        return floor
    group_id = int(execute("SELECT next_group_id FROM group_state").get)
    execute("UPDATE group_state SET next_group_id = next_group_id + 1")
    execute(
        "INSERT INTO consumer_groups VALUES(?, ?, ?, ?, ?, ?, 0, 0, 0)",
        (group_id, group, pattern, partitions, version, history.token_floor(apply.connection)),
    )
    rows = [Partition(number, None, 0, None, floor) for number in range(partitions)]
    tables.store_partitions(apply.connection, group_id, rows)
    losses.record_start(apply, group_id, pattern, floor)
    if settings is not None:
        group_settings.store(apply.connection, group_id, settings)
        if settings.is_competing:
            competing_tables.create(apply.connection, group_id, floor)
    return floor


def _start_floor(apply: Apply, group: str, pattern: str, start: Any) -> int | Rejection:
    """Return the floor that makes `start` the first revision read."""
    if start == "latest":
        return apply.revision
    oldest = log.first_revision(apply.connection)
    if start == "earliest":
        return _floor_before(apply, group, pattern, oldest)
    if _is_time(start):
        _, wall_ms = start
        if wall_ms > apply.wall_ms:
            return apply.revision  # a future time starts at the next event
        at = log.revision_at_or_after(apply.connection, wall_ms)
        return _floor_before(apply, group, pattern, at)
    if not is_count(start, 1) or start > apply.revision + 1:
        return malformed(
            'start: expected "latest", "earliest", ["time", wall_ms] or a revision from 1'
            " to the next one"
        )
    oldest = max(oldest, _first_intact_revision(apply, pattern, start))
    if start < oldest:
        return Rejection("compacted", f"the oldest retained revision is {oldest}")
    return int(start) - 1


def _floor_before(apply: Apply, group: str, pattern: str, revision: int) -> int:
    """Return the floor of a group that wants whatever is retained from `revision` on."""
    if apply.version < losses.STARTS_BEFORE_GAPS_SINCE:
        return _released_floor_before(apply, group, pattern, revision)
    return revision - 1


def _released_floor_before(apply: Apply, group: str, pattern: str, revision: int) -> int:
    """In older entry versions, a group could not start before a gap that retention had left."""
    first = _first_intact_revision(apply, pattern, revision)
    if first > revision and validate_topic(pattern) is not None:  # it matches several topics
        apply.warn(
            "a group may have skipped retained events, because the upgrade is not"
            " confirmed: confirm it, then run `cluster event replay GROUP --from earliest`",
            group=group,
            pattern=pattern,
            first_revision=first,
        )
    return first - 1


def _first_intact_revision(apply: Apply, pattern: str, from_revision: int) -> int:
    """Return the first revision from `from_revision` on after which no matching event is
    deleted."""
    found = compacted(apply.connection, pattern, from_revision)
    return from_revision if found is None else found.first_revision


def _is_time(start: Any) -> bool:
    """Return whether `start` has the form `["time", wall_ms]`."""
    return (
        isinstance(start, list | tuple)
        and len(start) == 2
        and start[0] == "time"
        and is_count(start[1])
    )


def _floor_of(connection: apsw.Connection, row: Group) -> int:
    return min(partition.floor for partition in tables.load_partitions(connection, row.id))
