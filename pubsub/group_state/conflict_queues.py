"""Let the jobs and steps that compete for a key run one at a time, oldest first (docs/adr/0081).

Only one of the transactions that read and write a key can commit, so running them all again would
waste more runs the more there are. Instead, a loser joins the *conflict queue* of that key or
range. It waits without a worker: a job is scheduled, and a step waits in its run's journal.

The oldest member has the *turn*: it runs, or waits for the end of an older transaction's
reservation. A member leaves when its run ends in any other way than a loss on that key. A turn
also has a due time, so that a queue survives whatever else happens to a job. A member that still
runs then is *overdue*: it has no due time, and no others wait for it.

A function may work for long before it reads the key, and that work can overlap. So once a member
runs, its turn lasts only for a *head start*: long enough to commit before the next member reads.
The head start grows with each loss. A member that has reserved the key gets its whole turn.

Each tenant has its own queue for a key. These *siblings* pass one turn around.
"""

from collections.abc import Iterable
from hashlib import sha256
from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from pubsub.group_state.holds import CONFLICT
from pubsub.group_state.job_tables import record_ready_time, running_state
from pubsub.group_state.reservations import Conflict
from tremula.jobs.states import READY, RUNNING
from tremula.limits.events import JOBS_DUE_MAX
from tremula.limits.keys import RESERVATION_MS_MAX
from tremula.values.read_sets import reservation_ms

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS conflict_queues(
    job INTEGER NOT NULL,
    step TEXT NOT NULL,           -- '' for the job's own transaction
    key_digest BLOB NOT NULL,     -- this and the next three columns are its `ConflictQueue`
    group_id INTEGER NOT NULL,
    priority INTEGER NOT NULL,
    is_slow INTEGER NOT NULL,
    source TEXT NOT NULL,         -- of its reservations
    is_waiting INTEGER NOT NULL,
    turn_ms INTEGER NOT NULL,     -- how long its turn lasts
    head_start_ms INTEGER NOT NULL,
    overtaken INTEGER NOT NULL,   -- commits of other members while it was overdue, up to 2
    due_ms INTEGER,               -- on the steady clock; NULL while it waits for another member
    PRIMARY KEY(job, step)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS conflict_queues_in_order
    ON conflict_queues(key_digest, group_id, priority, is_slow, job, step, is_waiting);
CREATE INDEX IF NOT EXISTS conflict_queues_by_due ON conflict_queues(due_ms)
    WHERE due_ms IS NOT NULL;
CREATE INDEX IF NOT EXISTS conflict_queues_blocked ON conflict_queues(key_digest)
    WHERE is_waiting AND due_ms IS NOT NULL;
CREATE INDEX IF NOT EXISTS conflict_queues_in_turn ON conflict_queues(key_digest)
    WHERE due_ms IS NOT NULL;
CREATE INDEX IF NOT EXISTS conflict_queues_overdue ON conflict_queues(key_digest)
    WHERE NOT is_waiting AND due_ms IS NULL;
"""
IS_MEMBER: Final = "EXISTS(SELECT 1 FROM conflict_queues WHERE job = jobs.id)"
WHOLE_JOB: Final = ""
"""In place of a step's name."""
_QUEUE: Final = "key_digest, group_id, priority, is_slow"
_IS_QUEUED: Final = "(is_waiting OR due_ms NOT NULL)"
_IN_ORDER: Final = (
    f"conflict_queues WHERE ({_QUEUE}) = (?, ?, ?, ?) AND {_IS_QUEUED} ORDER BY job, step"
)
_TENANTS_SINCE: Final = 16  # entry version
_DIGEST_BYTES: Final = 16
_AFTER_ALL: Final = b"\xff" * (2 * _DIGEST_BYTES)  # sorts after the rest of any `key_digest`
_HEAD_START_MS_MIN: Final = 5
"""Passing a turn on also takes two commits, so slow disks and links need no allowance."""
_HEAD_START_GROWTH: Final = 4
_ONE: Final = "job = ? AND step = ?"


class Member(NamedTuple):
    """The transaction of a job, or of a step of a run. Older ones sort first."""

    job: int
    step: str


class ConflictQueue(NamedTuple):
    """A key has several, so that no job waits behind paused, less urgent or slow ones."""

    # A digest, because the key or the start of the range may be erased. For a tenant, digests of
    # the other fields and of its name follow, so that siblings are neighbours in the indexes.
    key_digest: bytes
    group_id: int
    priority: int
    is_slow: bool

    @property
    def without_tenant(self) -> ConflictQueue:
        return self._replace(key_digest=self.key_digest[:_DIGEST_BYTES])

    @property
    def sibling_prefix(self) -> bytes:
        """The start of `key_digest` in the queues of all tenants."""
        fields = f"{self.group_id} {self.priority} {self.is_slow:d}"
        return self.key_digest[:_DIGEST_BYTES] + _digest(fields)


def queue_for(apply: Apply, member: Member, key: str, *, is_slow: bool) -> ConflictQueue:
    """Return the queue in which a running job or step would wait for a key."""
    query = "SELECT group_id, priority, tenant FROM jobs WHERE id = ?"
    group_id, priority, tenant = apply.connection.execute(query, (member.job,)).get
    queue = ConflictQueue(_digest(key), group_id, priority, is_slow)
    if tenant is None or apply.version < _TENANTS_SINCE:
        return queue
    return queue._replace(key_digest=queue.sibling_prefix + _digest(tenant))


def has_turn_before(apply: Apply, holder: int, member: Member) -> bool:
    """Return whether a newer job goes first, because its tenant has the turn."""
    if apply.version < _TENANTS_SINCE:
        return False
    query = (
        "SELECT 1 FROM conflict_queues JOIN jobs AS own ON own.id = job, jobs AS other"
        " WHERE job = ? AND NOT is_waiting AND other.id = ? AND other.tenant IS NOT own.tenant"
        " AND (other.group_id, other.priority) = (own.group_id, own.priority) LIMIT 1"
    )
    return bool(apply.connection.execute(query, (holder, member.job)).get)


def join(
    apply: Apply, queue: ConflictQueue, member: Member, conflict: Conflict, blocked_ms: int
) -> bool:
    """Add a transaction that has lost, and return whether it must wait.

    `blocked_ms` is what remains of the reservation that has stopped it, or 0.
    """
    execute = apply.connection.execute
    query = f"SELECT head_start_ms, overtaken, {_QUEUE} FROM conflict_queues WHERE {_ONE}"
    last_ms, overtaken, *previous = execute(query, member).get or (0, 0)
    turn_ms = max(conflict.reserve_ms, reservation_ms(0))
    head_start_ms = _head_start_ms(conflict, last_ms, overtaken)
    if overtaken and not blocked_ms and head_start_ms < turn_ms:
        blocked_ms = _HEAD_START_MS_MIN  # a reservation would spoil the runs of all newer members
        apply.wakeups.leader_work += 1
    oldest = execute(f"SELECT job, step FROM {_IN_ORDER} LIMIT 1", queue).get
    is_behind = oldest is not None and oldest < member
    if not is_behind and (blocked_ms or tuple(previous) != queue):  # a loser keeps its turn
        is_behind = bool(_siblings_in_turn(apply, queue) - {queue.key_digest})
    must_wait = is_behind or blocked_ms > 0
    due_ms = None if is_behind else apply.steady_ms + (blocked_ms or turn_ms)
    head_start_ms = min(head_start_ms, turn_ms) if must_wait else turn_ms
    execute(
        "INSERT OR REPLACE INTO conflict_queues VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, 0, ?)",
        (*member, *queue, conflict.source, must_wait, turn_ms, head_start_ms, due_ms),
    )
    if previous and tuple(previous) != queue:
        _start_oldest(apply, ConflictQueue(*previous))
    elif is_behind and apply.version >= _TENANTS_SINCE and not _siblings_in_turn(apply, queue):
        _start_oldest(apply, queue)  # it had the only turn
    return must_wait


def _head_start_ms(conflict: Conflict, last_ms: int, overtaken: int) -> int:
    """Return a loser's next head start. `last_ms` is 0 after its first loss.

    A transaction's duration counts from its first read, so it may be far too long for a later one.
    It then applies only after a trial in which no two members have committed side by side.
    """
    reads_early = conflict.first_read in conflict.changed or (last_ms > 0 and overtaken < 2)
    exposed_ms = max(conflict.run_ms, 0) if reads_early else 0
    return max(_HEAD_START_MS_MIN + 2 * exposed_ms, _HEAD_START_GROWTH * last_ms)


def is_waiting(apply: Apply, member: Member) -> bool:
    """Return whether a transaction that has just lost must wait for its turn."""
    query = f"SELECT is_waiting FROM conflict_queues WHERE {_ONE}"
    return bool(apply.connection.execute(query, member).get)


def members_of(apply: Apply, job_id: int) -> list[Member]:
    """Return the transactions of a job or run that are in a queue."""
    query = "SELECT job, step FROM conflict_queues WHERE job = ? ORDER BY step"
    return [*map(Member._make, apply.connection.execute(query, (job_id,)))]


def dispatch_turn(apply: Apply, job_id: int, next_turn: int) -> int:
    """Return a ready job's position (`fairness`). A member keeps its own, as others wait for it."""
    query = "SELECT turn FROM conflict_queues JOIN jobs ON id = job WHERE job = ? LIMIT 1"
    kept: int | None = apply.connection.execute(query, (job_id,)).get
    return next_turn if kept is None else min(kept, next_turn)


def on_running(apply: Apply, job_id: int) -> None:
    """Begin the head starts of a job or run that a worker has."""
    apply.connection.execute(
        "UPDATE conflict_queues SET due_ms = ? + head_start_ms"
        " WHERE job = ? AND NOT is_waiting AND due_ms IS NOT NULL",
        (apply.steady_ms, job_id),
    )
    apply.wakeups.leader_work += 1


def leave(apply: Apply, member: Member, updated: Iterable[str] | None = None) -> str | None:
    """Pass a member's turn on. Return its source, or None if it is no member. Hot path.

    `updated` has the keys that it has both read and written, if it has finished. If the queue's
    key is not among them, it could have run beside others. Two members then take its place, so a
    queue that is no longer needed dissolves quickly. They also do if it has committed beside
    several others.
    """
    execute = apply.connection.execute
    query = f"SELECT source, is_waiting, overtaken, {_QUEUE} FROM conflict_queues WHERE {_ONE}"
    found = execute(query, member).get
    if found is None:
        return None
    execute(f"DELETE FROM conflict_queues WHERE {_ONE}", member)
    source, was_waiting, overtaken, *columns = found
    queue = ConflictQueue(*columns)
    if was_waiting and member.step != WHOLE_JOB:  # its run has ended, but may be retried
        apply.jobs.resume_step(*member)
    key_digest = queue.without_tenant.key_digest
    has_updated = key_digest in map(_digest, updated or ())
    if has_updated:
        execute(
            "UPDATE conflict_queues INDEXED BY conflict_queues_overdue"
            " SET overtaken = overtaken + 1"
            " WHERE key_digest BETWEEN ? AND ? AND NOT is_waiting AND due_ms IS NULL"
            " AND overtaken < 2",
            _with_prefix(key_digest),
        )
    if was_waiting or updated is None or (has_updated and overtaken < 2):
        _start_oldest(apply, queue)
    else:
        _start_next(apply, queue, count=2, among=JOBS_DUE_MAX)
        if (sibling := _next_sibling(apply, queue)) != queue:
            _start_next(apply, sibling, count=1, among=JOBS_DUE_MAX)
    return str(source)


def on_released(apply: Apply, keys: Iterable[str]) -> None:
    """Start the turns that have waited for the reservations of these keys."""
    rows: list[Any] = apply.connection.executemany(
        "SELECT job, step FROM conflict_queues INDEXED BY conflict_queues_blocked"
        " WHERE key_digest BETWEEN ? AND ? AND is_waiting AND due_ms IS NOT NULL",
        [_with_prefix(_digest(key)) for key in set(keys)],
    ).fetchall()
    for row in sorted(rows):
        _start(apply, Member(*row))


def remove_group(apply: Apply, group_id: int) -> None:
    """Forget the overdue members from a removed job queue. The others leave when they are due."""
    apply.connection.execute(
        "DELETE FROM conflict_queues WHERE group_id = ? AND NOT is_waiting AND due_ms IS NULL",
        (group_id,),
    )


def next_due(connection: apsw.Connection) -> int | None:
    """Return when `process_due` has work, on the steady clock."""
    query = "SELECT min(due_ms) FROM conflict_queues WHERE due_ms IS NOT NULL"
    due_ms: int | None = connection.execute(query).get
    return due_ms


def process_due(apply: Apply, steady_ms: int) -> int:
    """Start the turns that an expired reservation has blocked, and end the overdue ones."""
    execute = apply.connection.execute
    for count in range(JOBS_DUE_MAX):
        row = execute(
            "SELECT job, step, is_waiting, turn_ms, state FROM conflict_queues AS q"
            " LEFT JOIN jobs AS j ON (id, j.group_id, j.priority) = (job, q.group_id, q.priority)"
            " WHERE q.due_ms <= ? ORDER BY q.due_ms, job, step LIMIT 1",
            (steady_ms,),
        ).get
        if row is None:
            return count
        job_id, step, was_blocked, turn_ms, state = row
        member = Member(job_id, step)
        if was_blocked:
            _start(apply, member)
        elif state == READY and 2 * turn_ms <= RESERVATION_MS_MAX:
            # No worker is free, so the next member could not run either.
            changes = "due_ms = ? + 2 * turn_ms, turn_ms = 2 * turn_ms"
            statement = f"UPDATE conflict_queues SET {changes} WHERE {_ONE}"
            execute(statement, (apply.steady_ms, *member))
        elif state == RUNNING:
            statement = f"UPDATE conflict_queues SET due_ms = NULL WHERE {_ONE} RETURNING {_QUEUE}"
            _start_oldest(apply, ConflictQueue(*execute(statement, member).get))
        else:
            leave(apply, member)
    return JOBS_DUE_MAX


def _start_oldest(apply: Apply, queue: ConflictQueue) -> None:
    """Pass the turn on to the next tenant's oldest member, unless a tenant still has it."""
    sibling = _next_sibling(apply, queue)
    in_turn = set() if sibling == queue else _siblings_in_turn(apply, queue)
    if not in_turn:
        _start_next(apply, sibling, count=1, among=1)


def _next_sibling(apply: Apply, queue: ConflictQueue) -> ConflictQueue:
    """Return the next queue with members, in a cycle that ends with `queue` itself."""
    if apply.version < _TENANTS_SINCE:
        return queue
    first, last = _with_prefix(queue.sibling_prefix)
    query = (
        "SELECT key_digest FROM conflict_queues WHERE key_digest > ? AND key_digest < ?"
        f" AND {_IS_QUEUED} ORDER BY key_digest LIMIT 1"
    )
    execute = apply.connection.execute
    digest = execute(query, (max(first, queue.key_digest), last)).get
    if digest is None and queue != queue.without_tenant:
        if execute(f"SELECT 1 FROM {_IN_ORDER} LIMIT 1", queue.without_tenant).get:
            return queue.without_tenant
        digest = execute(query, (first, last)).get
    return queue._replace(key_digest=digest or queue.key_digest)


def _siblings_in_turn(apply: Apply, queue: ConflictQueue) -> set[bytes]:
    """Return the `key_digest` of each queue, among this and its siblings, that has a turn."""
    if apply.version < _TENANTS_SINCE:
        return set()
    rows = apply.connection.execute(
        "SELECT DISTINCT key_digest FROM conflict_queues INDEXED BY conflict_queues_in_turn"
        " WHERE key_digest BETWEEN ? AND ? AND due_ms IS NOT NULL"
        " AND (group_id, priority, is_slow) = (?, ?, ?)",
        (*_with_prefix(queue.without_tenant.key_digest), *queue[1:]),
    )
    return {digest for (digest,) in rows}


def _start_next(apply: Apply, queue: ConflictQueue, *, count: int, among: int) -> None:
    """Start up to `count` waiting members, if they are `among` that many oldest ones."""
    rows: list[Any] = apply.connection.execute(
        f"SELECT job, step FROM (SELECT job, step, is_waiting FROM {_IN_ORDER} LIMIT ?)"
        " WHERE is_waiting ORDER BY job, step LIMIT ?",
        (*queue, among, count),
    ).fetchall()
    for row in rows:
        _start(apply, Member(*row))


def _start(apply: Apply, member: Member) -> None:
    """Let a member run. If it no longer waits, as after its deletion, its turn is overdue."""
    is_running, _ = running_state(apply.connection, member.job)
    if member.step == WHOLE_JOB:
        is_resumed = _resume_job(apply, member.job)
    else:
        is_resumed = apply.jobs.resume_step(*member)
    apply.connection.execute(
        f"UPDATE conflict_queues SET is_waiting = 0, due_ms = iif(?, ? + turn_ms, 0) WHERE {_ONE}",
        (is_resumed, apply.steady_ms, *member),
    )
    if is_resumed and is_running:
        on_running(apply, member.job)


def _resume_job(apply: Apply, job_id: int) -> bool:
    apply.connection.execute(
        "UPDATE jobs SET state = ?, held_by = NULL WHERE id = ? AND held_by = ?",
        (READY, job_id, CONFLICT),
    )
    if not apply.connection.changes():
        return False
    record_ready_time(apply.connection, job_id, apply.wall_ms)
    apply.wakeups.ready_jobs += 1
    return True


def _digest(key: str) -> bytes:
    return sha256(key.encode()).digest()[:_DIGEST_BYTES]


def _with_prefix(prefix: bytes) -> tuple[bytes, bytes]:
    return prefix, prefix + _AFTER_ALL
