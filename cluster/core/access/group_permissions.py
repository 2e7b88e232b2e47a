"""The grants that requests about consumer groups require. Queues and handlers have groups too.

A group can hold events that its pattern does not match, because the pattern may have changed. So
the pattern alone does not decide: requests that name or discard events require the right to read
those events, and redaction.py checks each event that a group delivers.

Each function returns *needs*, the permissions that a request requires. A need that comes from the
state is `concealed`, so that a denial does not reveal its topic or key.

For example, a member of the group `mail` with the pattern `orders.>` needs `groups.use:mail` and
`topics.read:orders.>`. To discard a dead letter of the topic `billing.paid`, a caller must be
allowed to read that topic too. permissions.py selects the functions for each request.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Any, Final

import apsw

from cluster.core.access.event_permissions import (
    ALL_DATA,
    needs_for_job,
    needs_for_pattern,
    needs_for_topic,
)
from cluster.core.access.rules import Needs, needs_for_origin
from cluster.core.machine.access.grants import ALL_NAMES, Need, concealed
from hooks.configuration.definition import GROUP_PREFIX, handler_of
from hooks.replicated import handler_groups
from pubsub.consumer_groups import membership
from pubsub.group_state import dead_letter_copies, group_settings
from pubsub.group_state.competing_tables import unpack_events
from pubsub.group_state.group_tables import Group, load_group
from pubsub.group_state.job_tables import event_of, is_queue, summary_of
from pubsub.log import last_revision
from pubsub.lookup import EventLookup
from tremula.events.addressing import EVENT_TYPE, recipient, resolve
from tremula.events.catalogue import TRIGGERED
from tremula.events.topics import compiled, split_patterns
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import CHECKPOINT_EFFECTS_MAX, READ_ROWS_MAX
from tremula.values.arguments import is_count

HTTP_SESSION_MS: Final = 600_000
"""The session TTL of a worker that fetches over HTTP (cluster/gateway/routes/workers.py)."""
PENDING_CHECKED_MAX: Final = 100
"""Pending events that one permission check looks up. Those of an earlier pattern are the oldest."""
CHECKPOINT_CHECKED_MAX: Final = 2 * CHECKPOINT_EFFECTS_MAX
"""Events of one checkpoint that are looked up. Further dead letters are checked when read."""


def need_for_name(verb: str, name: str) -> Need:
    """Return the need for a group's name. The verb is `read`, `work` or `manage`."""
    if name.startswith(QUEUE_PREFIX):
        return Need(f"jobs.{verb}", name.removeprefix(QUEUE_PREFIX))
    if name.startswith(GROUP_PREFIX):
        return Need("observe" if verb == "read" else "handlers")
    return Need("groups.read" if verb == "read" else "groups.use", name)


def needs_for_group_pattern(name: str, connection: apsw.Connection) -> Needs:
    """Return the needs for reading what a group's current pattern matches."""
    group = _event_group(name, connection)
    return () if group is None else needs_for_pattern(group.pattern)


def needs_for_working(name: str, connection: apsw.Connection) -> Needs:
    """Yield the needs of a group's member."""
    yield need_for_name("work", name)
    yield from needs_for_group_pattern(name, connection)


def needs_for_member(member: str, connection: apsw.Connection) -> Needs:
    """Yield the needs for changing a member's session, which all of its groups share."""
    for group in membership.groups_of(connection, member):
        yield from concealed(needs_for_working(group.name, connection))


def needs_for_joining(name: str, member: str, ttl_ms: Any, connection: apsw.Connection) -> Needs:
    """Yield the needs for a join beyond its own group: it replaces the member's session.

    HTTP workers of different groups may share a name. They own no partitions, send no keepalives
    and all have the same TTL, so they cannot affect each other.
    """
    yield from needs_for_group_pattern(name, connection)
    known_ms = connection.execute(
        "SELECT ttl_ms FROM group_sessions WHERE member = ?", (member,)
    ).get
    groups = [load_group(connection, name), *membership.groups_of(connection, member)]
    compete = (group_settings.load(connection, each.id).is_competing for each in groups if each)
    if not (ttl_ms == known_ms == HTTP_SESSION_MS and all(compete)):
        yield from needs_for_member(member, connection)


def needs_for_dead_letters(
    name: str, revisions: Iterable[Any], connection: apsw.Connection
) -> Needs:
    """Yield the needs for reading a group's pattern and some of its dead letters."""
    if (group := _event_group(name, connection)) is None:
        return
    yield from needs_for_pattern(group.pattern)
    for revision in filter(is_count, islice(revisions, READ_ROWS_MAX)):
        copy = connection.execute(
            "SELECT topic, key FROM dead_letter_events WHERE group_id = ? AND revision = ?",
            (group.id, revision),
        ).fetchone()
        if copy is not None:
            yield from _needs_beyond_pattern(group, *copy)


def needs_for_dead_letter(name: str, revision: Any, connection: apsw.Connection) -> Needs:
    """Return the needs for reading one dead letter, which may be a job that contains an event."""
    job = event_of(connection, name, revision) if is_count(revision) else None
    return (
        needs_for_dead_letters(name, [revision], connection)
        if job is None
        else concealed(needs_for_job(job))
    )


def needs_for_contents(name: str, connection: apsw.Connection) -> Needs:
    """Yield the needs for reading a group's pattern, dead letters and pending events."""
    if (group := _event_group(name, connection)) is None:
        return
    yield from needs_for_pattern(group.pattern)
    topics = "SELECT DISTINCT topic FROM dead_letter_events WHERE group_id = ?"
    for (topic,) in connection.execute(topics, (group.id,)).fetchall():
        yield from _needs_beyond_pattern(group, str(topic), None)
    oldest = "WHERE group_id = ? ORDER BY {} LIMIT ?"
    bindings = group.id, PENDING_CHECKED_MAX
    waiting = f"SELECT revision FROM competing_waiting {oldest.format('revision')}"
    leases = f"SELECT events FROM competing_leases {oldest.format('first_revision')}"
    pending = [revision for (revision,) in connection.execute(waiting, bindings)]
    for (blob,) in connection.execute(leases, bindings):
        pending += [event.revision for event in unpack_events(blob)]
    yield from _needs_for_revisions(group, sorted(pending)[:PENDING_CHECKED_MAX], connection)


def needs_for_handled(name: str, revisions: list[Any], connection: apsw.Connection) -> Needs:
    """Yield the needs for reading the events or jobs that a member claims to have handled.

    Its effects inherit their correlation ids, and a dead letter copies its event. A lease proves
    nothing: it includes what the fetch has hidden, and any caller can act under any member's id.
    """
    checked = sorted(islice(filter(is_count, revisions), CHECKPOINT_CHECKED_MAX))
    if not checked:
        return
    if checked[-1] > last_revision(connection):
        yield from ALL_DATA  # this node does not have it yet, so it could be any event
    elif (group := _event_group(name, connection)) is not None:
        yield from _needs_for_revisions(group, checked, connection)
    else:
        for job_id in checked:
            yield from concealed(_needs_for_handled_job(job_id, connection))


def needs_for_handler(handler: str, connection: apsw.Connection) -> Needs:
    """Yield the needs for reading the contents of all groups of a handler."""
    for name in handler_groups.of_handler(connection, handler):
        yield from needs_for_contents(name, connection)


def needs_for_replay(replay_id: int, connection: apsw.Connection) -> Needs:
    """Return the needs for cancelling a replay."""
    name = connection.execute(
        "SELECT name FROM replays AS r JOIN consumer_groups AS g ON g.id = group_id WHERE r.id = ?",
        (replay_id,),
    ).get
    return concealed(
        [Need("groups.use", ALL_NAMES) if name is None else need_for_name("manage", name)]
    )


def needs_for_editing(name: str, revision: Any, connection: apsw.Connection) -> Needs:
    """Yield the needs for editing a dead letter, which amounts to publishing or submitting it."""
    if is_queue(connection, name):
        yield Need("jobs.submit", name.removeprefix(QUEUE_PREFIX))
        if is_count(revision) and event_of(connection, name, revision) is not None:
            # A run keeps its journal, and a new input could make it send that data elsewhere.
            yield from concealed(needs_for_origin(connection, revision, is_worker=False))
    elif (group := load_group(connection, name)) is not None:
        yield from (Need("topics.publish", each) for each in split_patterns(group.pattern))
        if is_count(revision) and (
            dead_letter := dead_letter_copies.event_details(connection, group.id, revision)
        ):
            yield from concealed([Need("topics.publish", dead_letter.topic)])
    yield from needs_for_dead_letter(name, revision, connection)


def _event_group(name: str, connection: apsw.Connection) -> Group | None:
    """Return the group unless it is a queue. A group that reads events may be named like one."""
    if name.startswith(QUEUE_PREFIX) and is_queue(connection, name):
        return None
    return load_group(connection, name)


def _needs_beyond_pattern(group: Group, topic: str, key: str | None) -> Needs:
    """Return the needs for an event of a group, unless those of its pattern cover it."""
    is_trigger = topic == TRIGGERED and handler_of(group.name) is not None
    if is_trigger or compiled(group.pattern).matches(topic):
        return ()
    return concealed(needs_for_topic(topic, key))


def _needs_for_revisions(group: Group, revisions: list[int], connection: apsw.Connection) -> Needs:
    lookup = EventLookup()
    for revision in revisions:
        event = lookup.event_at(connection, revision)
        if event is not None and recipient(event) == group.name:
            resolved = resolve(event, lambda original: lookup.event_at(connection, original))
            event = None if resolved is None else resolved.event
        if event is not None:
            yield from _needs_beyond_pattern(group, event.topic, event.key)


def _needs_for_handled_job(job_id: int, connection: apsw.Connection) -> Needs:
    """Yield the needs for the event behind a job, in whichever queue this node has that job."""
    name = connection.execute(
        "SELECT g.name FROM jobs AS j JOIN consumer_groups AS g ON g.id = group_id"
        " JOIN job_contents AS c ON c.id = j.id WHERE j.id = ? AND correlation IS NOT NULL",
        (job_id,),
    ).get
    if name is None:  # a job that comes from an event is an effect, and so has a correlation id
        return
    yield from needs_for_origin(connection, job_id, is_worker=True)
    has_event = summary_of(connection, job_id).content_type == EVENT_TYPE
    if has_event and (job := event_of(connection, name, job_id)) is not None:
        yield from needs_for_job(job)
