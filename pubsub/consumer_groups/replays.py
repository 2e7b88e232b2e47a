"""Replays: deliver a part of the log to one group again, without moving the group's position.

`replay.start` records the request, and the leader proposes `replay.step` until it is done. Each
step reads a bounded part of the log and emits one event for each replayed event (`addressing`). The
rate limit is enforced in apply, on the elapsed clock. The group's other deliveries continue in log
order. Events that retention has deleted are not replayed.

The rate limit is a token bucket. Its `credit` counts thousandths of an event, to avoid floats.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import apsw

from pubsub import log
from pubsub.apply import Apply
from pubsub.event_summaries import BATCHES
from pubsub.group_state import group_tables as tables
from pubsub.group_state.group_settings import refuse_queue
from pubsub.group_state.group_tables import unknown_group
from tremula.events.addressing import ADDRESSED, redelivery_meta
from tremula.events.event import GROUP_EVENT_REPLAYED, Event, compress_meta, expand_meta
from tremula.events.topics import Pattern, compiled, did_you_mean, validate_pattern
from tremula.limits.events import (
    READ_BYTES_MAX,
    REPLAY_KEY_BYTES_MAX,
    REPLAY_RATE_MAX,
    REPLAY_SCAN_BYTES_MAX,
    REPLAY_SCAN_EVENTS_MAX,
    REPLAY_STEP_EVENTS_MAX,
    REPLAYS_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

RUNNING: Final = "running"
DONE: Final = "done"
CANCELLED: Final = "cancelled"

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS replay_state(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    next_replay_id INTEGER NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS replays(
    id INTEGER PRIMARY KEY,
    group_id INTEGER NOT NULL,
    from_revision INTEGER NOT NULL,
    to_revision INTEGER NOT NULL,
    pattern TEXT,
    key TEXT,
    rate_per_s INTEGER,
    state TEXT NOT NULL,             -- running, done or cancelled
    next_revision INTEGER NOT NULL,  -- everything before it was scanned
    emitted INTEGER NOT NULL,
    credit INTEGER NOT NULL,         -- thousandths of an event that the rate allowed at touched_ms
    touched_ms INTEGER NOT NULL,     -- on the elapsed clock
    wall_ms INTEGER NOT NULL,        -- when it was started
    actor TEXT                       -- the principal that started it
) STRICT;
"""

TABLES_BY_GROUP: Final = ("replays",)
_OPTIONS: Final = ("pattern", "key", "rate_per_s")
_SCAN_EVENTS: Final = 64  # read at a time before SUMMARIES_SINCE; it decides where a step ends
SUMMARIES_SINCE: Final = 4  # from this entry version a step scans summaries instead of events
IMMEDIATE_SINCE: Final = 10  # from this one a replay of one event ends when it starts


class ReplayRow(NamedTuple):
    """One row of `replays`."""

    id: int
    group_id: int
    from_revision: int
    to_revision: int
    pattern: str | None
    key: str | None
    rate_per_s: int | None
    state: str
    next_revision: int
    emitted: int
    credit: int
    touched_ms: int
    wall_ms: int
    actor: str | None

    def credit_at(self, elapsed_ms: int) -> int:
        """Return the rate limit's credit at that time, at most one second's worth."""
        rate = self.rate_per_s or 0
        return min(rate * 1000, self.credit + rate * (elapsed_ms - self.touched_ms))

    def is_due(self, elapsed_ms: int) -> bool:
        """Check whether a step would make progress."""
        return self.state == RUNNING and (
            self.rate_per_s is None or self.credit_at(elapsed_ms) >= 1000
        )


def start(
    apply: Apply, group: Any, from_revision: Any, to_revision: Any = None, options: Any = None
) -> int | Rejection:
    """Apply `replay.start`, and return the id of the replay.

    Both revisions are inclusive, and nil for `to_revision` means the newest. `options` is nil or a
    map with `pattern`, `key` and `rate_per_s`.

    One event of an earlier entry is replayed at once. So the resends of webhooks, which all owners
    may request, do not count towards the limit on running replays.
    """
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    if refused := refuse_queue(apply.connection, row.id):
        return refused
    last = apply.revision if to_revision is None else to_revision
    if not (is_count(from_revision, 1) and is_count(last) and from_revision <= last):
        return malformed("expected 1 <= from_revision <= to_revision")
    if last > apply.revision:
        return malformed(f"to_revision: revision {last} is not in the log yet")
    options = {} if options is None else options
    problem = _options_problem(options)
    if problem:
        return malformed(problem)
    capacity_problem = _evict_oldest(apply)
    if capacity_problem is not None:
        return capacity_problem
    replay_id = int(apply.connection.execute("SELECT next_replay_id FROM replay_state").get or 1)
    apply.connection.execute("INSERT OR REPLACE INTO replay_state VALUES(0, ?)", (replay_id + 1,))
    replay = ReplayRow(
        id=replay_id,
        group_id=row.id,
        from_revision=from_revision,
        to_revision=last,
        pattern=options.get("pattern"),
        key=options.get("key"),
        rate_per_s=options.get("rate_per_s"),
        state=RUNNING,
        next_revision=from_revision,
        emitted=0,
        credit=1000,
        touched_ms=apply.elapsed_ms,
        wall_ms=apply.wall_ms,
        actor=expand_meta(apply.meta)[0],
    )
    _store(apply.connection, replay)
    if apply.version >= IMMEDIATE_SINCE and from_revision == last <= apply.base_revision:
        step(apply, replay_id, 1)
    else:
        apply.wakeups.leader_work += 1
    return replay_id


def cancel(apply: Apply, replay_id: Any) -> bool | Rejection:
    """Apply `replay.cancel`, and return whether the replay was running. Emitted events remain."""
    if not is_count(replay_id):
        return malformed("id: expected an integer")
    replay = _load(apply.connection, replay_id)
    if replay is None:
        return Rejection("unknown_replay", f"there is no replay {replay_id}")
    if replay.state != RUNNING:
        return False
    _store(apply.connection, replay._replace(state=CANCELLED))
    return True


def step(apply: Apply, replay_id: Any, events_max: Any) -> int | Rejection:
    """Apply `replay.step`, and return how many events it replayed."""
    if not is_count(replay_id) or not is_count(events_max, 1):
        return malformed("id and events_max must be integers")
    replay = _load(apply.connection, replay_id)
    if replay is None or not replay.is_due(apply.elapsed_ms):
        return 0
    group, own_pattern = apply.connection.execute(
        "SELECT name, pattern FROM consumer_groups WHERE id = ?", (replay.group_id,)
    ).get
    allowed = min(events_max, REPLAY_STEP_EVENTS_MAX)
    credit = 0
    if replay.rate_per_s is not None:
        credit = replay.credit_at(apply.elapsed_ms)
        allowed = min(allowed, credit // 1000)
    own = compiled(own_pattern)
    wanted, next_revision = _select_events(apply, replay, own, allowed)
    key_bytes = sum(len(event.key or "") + len(group) for event in wanted)
    if wanted and not apply.charge(replay.actor, len(wanted), key_bytes):
        _store(apply.connection, replay._replace(state=CANCELLED))
        apply.warn(
            "a replay was cancelled, because its caller's quota is used up",
            replay=replay.id,
            group=group,
            next_revision=replay.next_revision,
        )
        return 0
    for event in wanted:
        meta = redelivery_meta(compress_meta(replay.actor, None, None, 0, None), event)
        apply.emit(GROUP_EVENT_REPLAYED, event.key, (group, event.revision), meta)
    _store(
        apply.connection,
        replay._replace(
            state=DONE if next_revision > replay.to_revision else RUNNING,
            next_revision=next_revision,
            emitted=replay.emitted + len(wanted),
            credit=max(0, credit - 1000 * len(wanted)),
            touched_ms=apply.elapsed_ms,
        ),
    )
    return len(wanted)


def due(connection: apsw.Connection, elapsed_ms: int) -> list[int]:
    """Return the ids of the replays that can make progress."""
    rows: Iterable[Any] = connection.execute(
        "SELECT * FROM replays WHERE state = 'running' ORDER BY id"
    )
    return [replay.id for replay in map(ReplayRow._make, rows) if replay.is_due(elapsed_ms)]


def listing(connection: apsw.Connection) -> list[dict[str, Any]]:
    """Return the running and recently ended replays, ordered by id."""
    rows: Iterable[Any] = connection.execute(
        "SELECT g.name, r.* FROM replays AS r JOIN consumer_groups AS g ON g.id = r.group_id"
        " ORDER BY r.id"
    )
    shown = (
        "id", "from_revision", "to_revision", "pattern", "key", "rate_per_s", "state",
        "next_revision", "emitted", "wall_ms", "actor",
    )  # fmt: skip
    listed: list[dict[str, Any]] = []
    for name, *columns in rows:
        replay = ReplayRow._make(columns)._asdict()
        listed.append({"group": name, **{column: replay[column] for column in shown}})
    return listed


def _select_events(
    apply: Apply, replay: ReplayRow, own: Pattern, allowed: int
) -> tuple[list[Event], int]:
    """Return the next events to replay, and the revision at which to continue.

    It scans topics and keys, and decodes only matching events.
    """
    if apply.version < SUMMARIES_SINCE:
        return _released_select_events(apply.connection, replay, own, allowed)
    narrowed = own if replay.pattern is None else Pattern(replay.pattern)
    wanted: list[Event] = []
    next_revision, scanned, scanned_bytes = replay.next_revision, 0, 0
    rows = apply.connection.execute(BATCHES, (next_revision,))
    for first_revision, count, size_bytes, blob in rows:
        scanned_bytes += size_bytes
        if scanned and (
            scanned + count > REPLAY_SCAN_EVENTS_MAX or scanned_bytes > REPLAY_SCAN_BYTES_MAX
        ):
            return wanted, next_revision
        scanned += count
        batch = apply.summaries.of_batch(apply.connection, first_revision, size_bytes, blob)
        for revision in range(max(next_revision, first_revision), first_revision + count):
            if revision > replay.to_revision:
                return wanted, revision
            summary = batch[revision - first_revision]
            if summary is None:
                continue
            topic, key, _, _ = summary
            if (
                topic not in ADDRESSED
                and own.matches(topic)
                and narrowed.matches(topic)
                and (replay.key is None or key == replay.key)
            ):
                event = apply.event_at(revision) if len(wanted) < allowed else None
                if event is None:
                    return wanted, revision
                wanted.append(event)
        next_revision = max(next_revision, first_revision + count)
    return wanted, replay.to_revision + 1


def _released_select_events(
    connection: apsw.Connection, replay: ReplayRow, own: Pattern, allowed: int
) -> tuple[list[Event], int]:
    """Before entry version 4, a step decoded every event that it scanned."""
    narrowed = None if replay.pattern is None else Pattern(replay.pattern)
    wanted: list[Event] = []
    next_revision, scanned = replay.next_revision, 0
    while scanned < REPLAY_STEP_EVENTS_MAX and next_revision <= replay.to_revision:
        found = log.read(connection, next_revision, _SCAN_EVENTS, READ_BYTES_MAX)
        for event in found:
            if event.revision > replay.to_revision:
                return wanted, event.revision
            is_wanted = (
                event.topic not in ADDRESSED
                and own.matches(event.topic)
                and (narrowed is None or narrowed.matches(event.topic))
                and (replay.key is None or event.key == replay.key)
            )
            if is_wanted:
                if len(wanted) >= allowed:
                    return wanted, event.revision
                wanted.append(event)
            next_revision = event.revision + 1
        if not found:
            return wanted, replay.to_revision + 1
        scanned += len(found)
    return wanted, next_revision


def _evict_oldest(apply: Apply) -> Rejection | None:
    """Delete the oldest ended replay if there are too many, preferably that of a single event."""
    connection = apply.connection
    if int(connection.execute("SELECT count(*) FROM replays").get) < REPLAYS_MAX:
        return None
    connection.execute(
        "DELETE FROM replays WHERE id = (SELECT id FROM replays WHERE state != 'running'"
        " ORDER BY ? AND from_revision != to_revision, id LIMIT 1)",
        (apply.version >= IMMEDIATE_SINCE,),
    )
    if connection.changes():
        return None
    return Rejection("limit_exceeded", f"at most {REPLAYS_MAX} replays can run at once")


def _options_problem(options: Any) -> str | None:
    if not isinstance(options, dict):
        return "options: expected a map or nil"
    for name in options:
        if name not in _OPTIONS:
            hint = did_you_mean(name, _OPTIONS)
            return f"options: expected only {', '.join(_OPTIONS)}{hint}"
    pattern, key, rate = (options.get(name) for name in _OPTIONS)
    if pattern is not None and (problem := validate_pattern(pattern)):
        return f"options: {problem}"
    if key is not None and not (isinstance(key, str) and len(key.encode()) <= REPLAY_KEY_BYTES_MAX):
        return f"options: key: expected a string of at most {REPLAY_KEY_BYTES_MAX} bytes"
    if rate is not None and not (is_count(rate, 1) and rate <= REPLAY_RATE_MAX):
        return f"options: rate_per_s: expected 1 to {REPLAY_RATE_MAX}"
    return None


def _load(connection: apsw.Connection, replay_id: int) -> ReplayRow | None:
    row: Any = connection.execute("SELECT * FROM replays WHERE id = ?", (replay_id,)).fetchone()
    return None if row is None else ReplayRow._make(row)


def _store(connection: apsw.Connection, replay: ReplayRow) -> None:
    connection.execute(
        "INSERT OR REPLACE INTO replays VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", replay
    )
