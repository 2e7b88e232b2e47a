"""The log operations of erasure: start one, scan a slice, and record a node's purge.

An *erasure* removes the old values of a key, or the payload of an event, from the whole cluster:

- `start` records the request. A `_target_` function works out which revisions have the value.
- The leader then proposes `step` until the scan (scan.py) has removed every copy from the
  replicated state. Each step is a bounded *slice* of that scan.
- Each node then *purges* the remains from its own files (purge.py), and reports that with
  `record_purge`.
"""

from typing import Any

import msgpack

from cluster.core.machine import kv, kv_table
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.features.erasure import table
from cluster.features.erasure.events import WRITTEN, has_content
from cluster.features.erasure.scan import Slice, position
from cluster.features.erasure.table import DELAYED, EVENT, KEY, Erasure
from cluster.features.etcd import kept_values
from cluster.features.vetoes.operations import RuleCache
from pubsub import log
from pubsub.group_state import reservations
from pubsub.publishing import delayed
from tremula.events.addressing import CARRIERS, original_revision
from tremula.events.event import AUDIT_CHANGED, CarrierData, Event
from tremula.limits.keys import ERASURES_KEPT_MAX, ERASURES_RUNNING_MAX, KEY_BYTES_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection


def start(
    apply: ApplyContext, key: Any = None, revision: Any = None, delayed_id: Any = None
) -> int | Rejection:
    """Apply `erasure.start`, and return the erasure's id."""
    if [key, revision, delayed_id].count(None) != 2:
        return malformed("erasure.start: specify exactly one of key, revision and delayed_id")
    execute = apply.connection.execute
    if (
        execute("SELECT count(*) FROM erasures WHERE done_index IS NULL").get
        >= ERASURES_RUNNING_MAX
    ):
        detail = f"{ERASURES_RUNNING_MAX} erasures are unfinished: wait for them, then retry"
        return Rejection("limit_exceeded", detail)
    erasure = Erasure(
        id=0,
        kind=KEY,
        target=key,
        subject=key,
        first_revision=1,
        last_revision=0,
        keeps_current=False,
        actor=apply.actor,
        wall_ms=apply.wall_ms,
        log_index=apply.log_index,
    )
    if key is not None:
        problem = _target_key(apply, erasure, key)
    elif revision is not None:
        problem = _target_event(apply, erasure, revision)
    else:
        problem = _target_delayed(apply, erasure, delayed_id)
    if problem is not None:
        return problem
    audit = (None, "erasure.start", f"{erasure.kind}:{erasure.target}")
    erasure.id = apply.emit(AUDIT_CHANGED, None, audit, apply.meta)
    table.store(apply.connection, erasure)
    reservations.clear(apply)
    apply.wakeups.leader_work += 1
    execute(
        "DELETE FROM erasures WHERE id IN"
        " (SELECT id FROM erasures ORDER BY id DESC LIMIT -1 OFFSET ?)",
        (ERASURES_KEPT_MAX,),
    )
    return erasure.id


def _target_key(apply: ApplyContext, erasure: Erasure, key: Any) -> Rejection | None:
    """Make the erasure cover all values of a key except its current one."""
    if not (key and is_text(key, KEY_BYTES_MAX)):
        return malformed(f"erasure.start: the key must be a string of 1 to {KEY_BYTES_MAX} bytes")
    current = _current_revision(apply, key)
    erasure.last_revision = apply.revision if current is None else current - 1
    erasure.keeps_current = current is not None
    return None


def _target_event(apply: ApplyContext, erasure: Erasure, revision: Any) -> Rejection | None:
    """Make the erasure cover one event, or its original if the event is a redelivery.

    This also sets `subject`: the key or topic by which other records may refer to the event.
    """
    if not is_count(revision, 1):
        return malformed("erasure.start: the revision must be a positive integer")
    if revision > log.last_revision(apply.connection):
        return Rejection("unknown_event", f"there is no event {revision} yet")
    # An event that retention has removed can still have copies, and remains in the files.
    event = apply.event_at(revision)
    if event is not None and not has_content(event):
        detail = f'event {revision} is a "{event.topic}" event, which has no value or payload'
        return Rejection("not_erasable", detail)
    erasure.kind, erasure.target = EVENT, revision
    if event is not None and (original := original_revision(event)) is not None:
        revision, event = original, apply.event_at(original)
    erasure.last_revision = revision
    if (run := _writes_of_value(apply, revision, event)) is not None:
        erasure.subject, revision, erasure.last_revision = run
        event = apply.event_at(revision)
    # Start at the first event of its log entry: a veto rule's objection there may quote the value.
    erasure.first_revision = revision if event is None else revision - event.ordinal
    if event is not None and event.topic == WRITTEN and event.key is not None:
        erasure.subject = event.key
    if erasure.subject is not None:
        erasure.keeps_current = _current_revision(apply, erasure.subject) == erasure.last_revision
    elif event is not None and not event.is_system:
        erasure.subject = event.topic
    elif event is not None and event.topic in CARRIERS:
        erasure.subject = event.data[CarrierData.TOPIC]
    _set_scan_start(apply, erasure, origin=revision)
    return None


def _writes_of_value(
    apply: ApplyContext, revision: int, event: Event | None
) -> tuple[str, int, int] | None:
    """Return the key, first and last revision of a value that etcd's `ignore_value` repeated."""
    if apply.version < kept_values.SINCE:
        return None
    key = event.key if event is not None and event.topic == WRITTEN else None
    return kept_values.find(apply.connection, revision, key)


def _set_scan_start(apply: ApplyContext, erasure: Erasure, origin: int) -> None:
    if apply.version < kept_values.SINCE:
        return
    at = {**position(erasure), "origin": origin}
    active = apply.states[RuleCache].active
    if active is not None and any(rule.ask for rule in active.rules):
        at["log"] = 0  # such a rule has published the value earlier: scan the whole log
    erasure.scan = msgpack.packb(at)


def _target_delayed(apply: ApplyContext, erasure: Erasure, delayed_id: Any) -> Rejection | None:
    """Cancel a pending delayed event. It was never published, so no earlier event has a copy."""
    # A timer that has fired can still be cancelled, but its payload is in the log.
    is_gone = is_count(delayed_id) and delayed.size_of(apply.connection, delayed_id) is None
    cancelled = False if is_gone else delayed.cancel(apply, delayed_id)
    if isinstance(cancelled, Rejection):
        return cancelled
    if not cancelled:
        detail = f"delayed event {delayed_id} is not pending: if it was published, erase its event"
        return Rejection("unknown_event", detail)
    erasure.kind, erasure.target, erasure.copies = DELAYED, delayed_id, 1
    erasure.first_revision = apply.revision + 1
    return None


def _current_revision(apply: ApplyContext, key: str) -> int | None:
    """Return the revision of a key's value. An expired one is deleted first, with its row."""
    kv.delete_expired(apply, [key])
    revisions = kv_table.get_revisions(apply, key, 0)
    return None if revisions is None else revisions[1]


def step(apply: ApplyContext, elapsed_ms: Any) -> int:
    """Apply `erasure.step`: scan one slice, and return how much the erasure has erased so far."""
    erasure = table.running(apply.connection)
    # The events and results of the request's own entry are stored only at its end.
    if erasure is None or erasure.log_index == apply.log_index:
        return 0
    if Slice(apply, erasure).run():
        erasure.done_index = apply.log_index
    table.store(apply.connection, erasure)
    return erasure.events + erasure.copies


def record_purge(
    apply: ApplyContext, uid: Any, erasure_id: Any, leftovers: Any, problem: Any = None
) -> bool | Rejection:
    """Apply `erasure.purged`, and return whether the directory belongs to a member."""
    is_list = isinstance(leftovers, list) and all(isinstance(name, str) for name in leftovers)
    if not (is_count(erasure_id) and is_list and isinstance(problem, str | None)):
        return malformed("erasure.purged: expected a uid, an erasure, file names and a problem")
    execute, members = apply.connection.execute, table.member_uids(apply.connection)
    if uid not in members:
        return False
    for (known,) in execute("SELECT uid FROM erasure_purges ORDER BY uid").fetchall():
        if known not in members:
            execute("DELETE FROM erasure_purges WHERE uid = ?", (known,))
    row = (uid, erasure_id, msgpack.packb(leftovers), problem)
    execute("REPLACE INTO erasure_purges VALUES(?, ?, ?, ?)", row)
    return True
