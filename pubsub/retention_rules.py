"""Retention rules, the record of what they removed, and the groups that hold them back.

An event belongs to the most specific rule that matches its topic (`topics.specificity`). If no rule
matches, it is kept forever. In addition to the rules there is one cap on the whole log, stored
under the empty pattern.

Every rule removes its oldest events first, so one revision per rule, `gone_to`, records what is
gone. Readers learn about gaps from `retention_trims`, which outlives the rules.

A *protected* consumer group holds a rule back at its *floor*, the revision up to which it has
completed all events. `retention` does the removing.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub import cap_sweep, output_retention
from pubsub.apply import Apply
from pubsub.group_state import former_patterns
from pubsub.group_state.group_settings import protected_floors
from pubsub.log import Compacted
from pubsub.wall_clock import newest_wall_ms
from tremula.events.addressing import ADDRESSED
from tremula.events.topics import (
    OUTPUT_TOPIC,
    compiled,
    did_you_mean,
    pattern_covers,
    patterns_overlap,
    specificity,
    split_patterns,
)
from tremula.events.topics import validate_pattern as pattern_problem
from tremula.limits.events import OVERLAPS_CACHED_MAX, RETENTION_RULES_MAX, RETENTION_TRIMS_MAX
from tremula.limits.output import OUTPUT_KEEP_MS
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

CAP: Final = ""
"""The pattern of the cap on the whole log, which applies to every event."""

SCHEMA: Final = f"""
CREATE TABLE IF NOT EXISTS retention_rules(
    pattern TEXT PRIMARY KEY,        -- '' is the cap of the whole log
    max_age_ms INTEGER,
    max_events INTEGER,
    max_bytes INTEGER,
    gone_to INTEGER NOT NULL,        -- no event of the rule is left up to here
    counted_to INTEGER NOT NULL,     -- those after gone_to are counted up to here,
    events INTEGER NOT NULL,         -- and this is their number
    bytes INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS retention_trims(
    pattern TEXT PRIMARY KEY,        -- of a current or former rule that removed events
    trimmed_to INTEGER NOT NULL      -- the newest revision that it removed
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS retention_losers(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    names BLOB NOT NULL              -- groups already reported as losing unread events to the cap
) STRICT;
{cap_sweep.SCHEMA}
"""


@dataclass(slots=True, eq=False, repr=False)
class RetentionRow:
    """A mutable copy of a rule's row. `store` writes it back."""

    pattern: str
    max_age_ms: int | None
    max_events: int | None
    max_bytes: int | None
    gone_to: int = 0
    counted_to: int = 0
    events: int = 0
    bytes: int = 0
    matches: Callable[[str], bool] = field(init=False)

    def __post_init__(self) -> None:
        self.matches = compiled(self.pattern).matches if self.pattern else _anything

    @property
    def is_cap(self) -> bool:
        """Whether this is the cap on the whole log."""
        return self.pattern == CAP

    @property
    def is_counting(self) -> bool:
        """Whether the rule limits size or count, and so has to count its events."""
        return self.max_events is not None or self.max_bytes is not None

    def is_exceeded(self) -> bool:
        """Return whether the rule's count or size limit is exceeded."""
        return (self.max_events is not None and self.events > self.max_events) or (
            self.max_bytes is not None and self.bytes > self.max_bytes
        )

    def is_filled_by(self, events: int, size_bytes: int) -> bool:
        """Return whether so many events reach the rule's count or size limit."""
        return (self.max_events is not None and events >= self.max_events) or (
            self.max_bytes is not None and size_bytes >= self.max_bytes
        )

    def age_cutoff_ms(self, connection: apsw.Connection, steady_ms: int) -> int:
        """Return the newest event time that is now too old, or -1 if no age limit applies."""
        if self.max_age_ms is None or self.max_age_ms > steady_ms:
            return -1
        return newest_wall_ms(connection, steady_ms - self.max_age_ms)

    def forget(self, revision: int, size_bytes: int) -> None:
        """Subtract a removed event from the counts."""
        if self.is_counting and self.gone_to < revision <= self.counted_to:
            self.events -= 1
            self.bytes -= size_bytes

    def reset_counts(self, gone_to: int) -> None:
        """Reset the counts, because the set of events that belong to the rule has changed."""
        self.gone_to = self.counted_to = gone_to
        self.events = self.bytes = 0

    def row(self) -> tuple[Any, ...]:
        """Return the rule as a table row."""
        return (
            self.pattern, self.max_age_ms, self.max_events, self.max_bytes, self.gone_to,
            self.counted_to, self.events, self.bytes,
        )  # fmt: skip


class ProtectedGroup(NamedTuple):
    """A protected group and the floor of its slowest partition."""

    floor: int
    group: str
    pattern: str


def load(connection: apsw.Connection) -> list[RetentionRow]:
    """Return the rules, most specific first, followed by the cap."""
    rows: Iterable[Any] = connection.execute("SELECT * FROM retention_rules ORDER BY pattern")
    return sorted(
        (RetentionRow(*row) for row in rows), key=lambda rule: (rule.is_cap, _order(rule))
    )


def store(connection: apsw.Connection, rules: Iterable[RetentionRow]) -> None:
    """Write new or changed rules."""
    connection.executemany(
        "INSERT OR REPLACE INTO retention_rules VALUES(?, ?, ?, ?, ?, ?, ?, ?)",
        [rule.row() for rule in rules],
    )


def record_trim(connection: apsw.Connection, pattern: str, trimmed_to: int) -> None:
    """Record for readers that a pattern's events are removed up to `trimmed_to`."""
    connection.execute(
        "INSERT INTO retention_trims VALUES(?1, ?2) ON CONFLICT(pattern)"
        " DO UPDATE SET trimmed_to = max(trimmed_to, ?2)",
        (pattern, trimmed_to),
    )
    # Rows of deleted rules must not accumulate, so merge the oldest into the row for all topics.
    count = int(connection.execute("SELECT count(*) FROM retention_trims").get)
    if count > RETENTION_TRIMS_MAX:
        oldest, up_to = connection.execute(
            "SELECT pattern, trimmed_to FROM retention_trims WHERE pattern != ''"
            " ORDER BY trimmed_to, pattern LIMIT 1"
        ).get
        connection.execute("DELETE FROM retention_trims WHERE pattern = ?", (oldest,))
        record_trim(connection, CAP, up_to)


def compacted(connection: apsw.Connection, pattern: str, from_revision: int) -> Compacted | None:
    """Return where a reader of `pattern` can resume if it missed events since `from_revision`.

    A loss is always reported, but false positives are possible: when a rule for `logs.>` removes
    events, a reader of `logs.debug` is notified even if it lost none.
    """
    trims: list[Any] = connection.execute(
        "SELECT pattern, trimmed_to FROM retention_trims WHERE trimmed_to >= ?"
        " ORDER BY trimmed_to DESC, pattern",
        (from_revision,),
    ).fetchall()
    if not trims:
        return None
    # A rule that covers the reader's pattern is its shield: less specific rules remove none of its
    # events. `shields` holds the sort key of that rule, which is lower if it is more specific.
    rules = [rule for rule in load(connection) if not rule.is_cap]
    shields = {
        own: next((_order(rule) for rule in rules if pattern_covers(rule.pattern, own)), None)
        for own in split_patterns(pattern)
    }
    for trimmed, trimmed_to in trims:
        if trimmed == CAP:
            return Compacted(trimmed_to + 1)
        for own, shield in shields.items():
            if (shield is None or specificity(trimmed) <= shield) and overlaps(trimmed, own):
                return Compacted(trimmed_to + 1)
    return None


def trimmed_to(connection: apsw.Connection) -> int:
    """Return the newest revision that any rule has removed, or 0."""
    value = connection.execute("SELECT max(trimmed_to) FROM retention_trims").get
    return 0 if value is None else int(value)


def protected_groups(connection: apsw.Connection) -> list[ProtectedGroup]:
    """Return the groups that retention waits for, slowest first.

    A sleeping group (`sleeping`) has no unread event, so it is left out.
    """
    found = protected_floors(connection, awake_only=True)
    found += former_patterns.unread(connection, {name: floor for name, _, floor in found})
    return sorted(ProtectedGroup(floor, name, pattern) for name, pattern, floor in found)


def blocking_group(rule: RetentionRow, found: Iterable[ProtectedGroup]) -> ProtectedGroup | None:
    """Return the first group that needs a rule's events."""
    # Events replayed to a group have their own topics, regardless of the group's pattern.
    if any(map(rule.matches, sorted(ADDRESSED))):
        return next(iter(found), None)
    return next((one for one in found if overlaps(one.pattern, rule.pattern)), None)


@lru_cache(OVERLAPS_CACHED_MAX)
def overlaps(left: str, right: str) -> bool:
    """Cache `patterns_overlap`. It is a pure function, so the cache is not node state."""
    return patterns_overlap(left, right)


# --- operations ---


def set_rule(
    apply: Apply, pattern: Any, max_age_ms: Any, max_events: Any = None, max_bytes: Any = None
) -> bool | Rejection:
    """Apply `retention.set`: limit the age, count and size of the events that match a pattern.

    Nil means no limit. Three nils keep the events forever, overriding less specific rules. Return
    whether the pattern is new.
    """
    problem = pattern_problem(pattern)
    if problem:
        return malformed(problem)
    if not all(map(_is_limit, (max_age_ms, max_events, max_bytes))):
        return malformed("max_age_ms, max_events and max_bytes: expected positive integers or nil")
    rules = load(apply.connection)
    known = next((rule for rule in rules if rule.pattern == pattern), None)
    if known is not None:
        was_counting = known.is_counting
        known.max_age_ms, known.max_events, known.max_bytes = max_age_ms, max_events, max_bytes
        if not was_counting:
            known.reset_counts(known.gone_to)
        store(apply.connection, [known])
        is_new = output_retention.is_default(apply.connection, pattern)
        if is_new:
            output_retention.set_default(apply.connection, False)
        return is_new
    if len(_configured(apply.connection, rules)) >= RETENTION_RULES_MAX:
        return Rejection(
            "limit_exceeded", f"a cluster has at most {RETENTION_RULES_MAX} retention rules"
        )
    new = RetentionRow(pattern, max_age_ms, max_events, max_bytes)
    changed = [new]
    for rule in rules:
        if not rule.is_cap and _order(rule) > _order(new) and overlaps(rule.pattern, pattern):
            rule.reset_counts(rule.gone_to)  # some of its events now belong to the new rule
            changed.append(rule)
    store(apply.connection, changed)
    _inherit(apply.connection, new)
    return True


def delete_rule(apply: Apply, pattern: Any) -> bool | Rejection:
    """Apply `retention.delete` and return True. The events pass to the next matching rule."""
    rules = load(apply.connection)
    configured = _configured(apply.connection, rules)
    known = next((rule for rule in configured if rule.pattern == pattern), None)
    if known is None:
        if not isinstance(pattern, str):
            return malformed("pattern: expected a string")
        hint = did_you_mean(pattern, [rule.pattern for rule in configured])
        return Rejection("unknown_rule", f'there is no retention rule "{pattern}"{hint}')
    if pattern == OUTPUT_TOPIC and output_retention.tail(apply.connection):
        known.max_age_ms, known.max_events, known.max_bytes = OUTPUT_KEEP_MS, None, None
        store(apply.connection, [known])
        output_retention.set_default(apply.connection, True)
        output_retention.delete_unused_default(apply.connection)
        return True
    apply.connection.execute("DELETE FROM retention_rules WHERE pattern = ?", (pattern,))
    changed: list[RetentionRow] = []
    for rule in rules:
        if not rule.is_cap and _order(rule) > _order(known) and overlaps(rule.pattern, pattern):
            rule.reset_counts(0)  # it may inherit events older than those it has removed
            changed.append(rule)
    store(apply.connection, changed)
    return True


def set_cap(apply: Apply, max_events: Any, max_bytes: Any = None) -> bool | Rejection:
    """Apply `retention.cap`: limit the whole log. Two nils remove the cap."""
    if not (_is_limit(max_events) and _is_limit(max_bytes)):
        return malformed("max_events and max_bytes: expected positive integers or nil")
    cap_sweep.store(apply.connection, None)
    apply.full_for = []
    if max_events is None and max_bytes is None:
        apply.connection.execute("DELETE FROM retention_rules WHERE pattern = ''")
        return True
    cap = next((rule for rule in load(apply.connection) if rule.is_cap), None)
    cap = cap or RetentionRow(CAP, None, None, None)
    cap.max_events, cap.max_bytes = max_events, max_bytes
    store(apply.connection, [cap])
    return True


def listing(connection: apsw.Connection) -> list[dict[str, Any]]:
    """Serve `retention.list`: the rules in matching order, then the cap with a nil pattern."""
    taken: Iterable[Any] = connection.execute("SELECT pattern, trimmed_to FROM retention_trims")
    trims = dict(taken)
    found = protected_groups(connection)
    rows: list[dict[str, Any]] = []
    for rule in load(connection):
        if output_retention.is_default(connection, rule.pattern):
            continue
        holder = None if rule.is_cap else blocking_group(rule, found)
        rows.append(
            {
                "pattern": rule.pattern or None,
                "max_age_ms": rule.max_age_ms,
                "max_events": rule.max_events,
                "max_bytes": rule.max_bytes,
                "trimmed_to": trims.get(rule.pattern, 0),
                # nil if the rule does not count its events
                "events": rule.events if rule.is_counting else None,
                "bytes": rule.bytes if rule.is_counting else None,
                "counted_to": rule.counted_to if rule.is_counting else None,
                # the group that retention would wait for next, and its floor
                "holder": holder.group if holder else None,
                "holder_floor": holder.floor if holder else None,
            }
        )
    return rows


def reported_lagging_groups(connection: apsw.Connection) -> list[str]:
    """Return the groups already reported as having lost unread events to the cap."""
    packed: Any = connection.execute("SELECT names FROM retention_losers").get
    return [] if packed is None else list(msgpack.unpackb(packed))


def store_lagging_groups(connection: apsw.Connection, names: list[str]) -> None:
    """Store the list that `reported_lagging_groups` returns."""
    connection.execute(
        "INSERT OR REPLACE INTO retention_losers VALUES(0, ?)", (msgpack.packb(names),)
    )


def _inherit(connection: apsw.Connection, new: RetentionRow) -> None:
    """Attribute to a new rule what less specific rules have already removed from its topics."""
    rows: Iterable[Any] = connection.execute(
        "SELECT * FROM retention_trims WHERE pattern != '' ORDER BY pattern"
    )
    taken = [
        trimmed_to
        for pattern, trimmed_to in rows
        if specificity(pattern) > _order(new) and overlaps(pattern, new.pattern)
    ]
    if taken:
        record_trim(connection, new.pattern, max(taken))


def _configured(connection: apsw.Connection, rules: list[RetentionRow]) -> list[RetentionRow]:
    """Return the rules without the cap and without the default rule for output."""
    return [
        rule
        for rule in rules
        if not (rule.is_cap or output_retention.is_default(connection, rule.pattern))
    ]


def _is_limit(value: Any) -> bool:
    return value is None or is_count(value, 1)


def _order(rule: RetentionRow) -> tuple[tuple[int, str], ...]:
    """Return a sort key that is lower for a more specific rule."""
    return specificity(rule.pattern)


def _anything(topic: str) -> bool:
    return True
