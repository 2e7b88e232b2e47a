"""Remove the events that the retention rules do not keep, a bounded amount at a time.

A *rule* limits the age, number or size of the events that match its topic pattern. The *cap* is a
rule for the whole log. The leader proposes `retention.trim` while `is_due` is true. Each such
operation does one *slice* of work, which depends only on the replicated state:

1. It counts the events that were written since the last slice, so the write path counts nothing.
   This advances `counted_to` in the rules that limit a number or size.
2. Each rule that is over its limit removes its oldest events. This advances its `gone_to`.

A *protected* consumer group is one that retention waits for. Its *floor* is the revision up to
which it has completed all events. A rule stops at the lowest floor of the protected groups whose
pattern overlaps its own. The cap instead keeps the single events that are needed (`cap_sweep.py`),
and emits an event when it removes unread events of the groups that it does not wait for.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import apsw

from pubsub import cap_sweep, log, output_retention
from pubsub.apply import Apply
from pubsub.cap_sweep import Sweep
from pubsub.consumer_groups.losses import LossCounter, record_kept
from pubsub.log import Batch, EventLocation
from pubsub.needs import Needs
from pubsub.retention_rules import (
    ProtectedGroup,
    RetentionRow,
    blocking_group,
    load,
    overlaps,
    protected_groups,
    record_trim,
    reported_lagging_groups,
    store,
    store_lagging_groups,
)
from pubsub.retention_rules import compacted as compacted
from tremula.events.addressing import ADDRESSED
from tremula.events.event import SYSTEM_RETENTION_CAPPED
from tremula.events.topics import OUTPUT_TOPIC, compiled
from tremula.limits.events import (
    RETENTION_SLICE_BATCHES_MAX,
    RETENTION_SLICE_BYTES_MAX,
    RETENTION_SLICE_EVENTS_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection


def is_due(connection: apsw.Connection, steady_ms: int, last: int | None = None) -> bool:
    """Return whether a slice has work to do. `last` overrides the log's last revision.

    This is cheap without rules, and takes a few small queries otherwise.
    """
    rules = load(connection)
    if not rules:
        return False
    last = log.last_revision(connection) if last is None else last
    if any(rule.is_counting and rule.counted_to < last for rule in rules):
        return True
    ready = [rule for rule in rules if _has_work(connection, rule, last - 1, steady_ms)]
    if rules[-1].is_cap and (sweep := cap_sweep.load(connection)) is not None:
        if _is_sweep_due(connection, rules[-1], sweep, last, steady_ms):
            return True
        ready = [rule for rule in ready if not rule.is_cap]
    if not ready:
        return False
    found = protected_groups(connection)
    return any(rule.gone_to < _limit(rule, last, found) for rule in ready)


def _is_sweep_due(
    connection: apsw.Connection, cap: RetentionRow, sweep: Sweep, last: int, steady_ms: int
) -> bool:
    if not cap.is_exceeded():
        return bool(sweep.full_for)
    if _has_unswept(cap, sweep, _limit(cap, last, ())) or sweep.restart_ms is None:
        return True
    may_restart = sweep.is_outdated and steady_ms >= sweep.restart_ms
    return may_restart or cap_sweep.progress_of(connection, sweep) != sweep.progress


def _has_unswept(cap: RetentionRow, sweep: Sweep, limit: int) -> bool:
    """Return whether the cap is exceeded, and the sweep has not reached the newest events."""
    share = cap_sweep.RESERVE_SHARE
    events, size_bytes = cap.events - sweep.kept_events, cap.bytes - sweep.kept_bytes
    is_beyond_reserve = cap.is_filled_by(share * events, share * size_bytes)
    return cap.is_exceeded() and is_beyond_reserve and sweep.swept_to < limit


def held_back(connection: apsw.Connection, steady_ms: int) -> list[tuple[str, str]]:
    """Return (pattern, group) for each rule that a protected group keeps from removing events.

    The result may include a group that has read all events relevant to it.
    """
    rules = [rule for rule in load(connection) if not rule.is_cap]
    last = log.last_revision(connection)
    ready = [rule for rule in rules if _has_work(connection, rule, last - 1, steady_ms)]
    found = protected_groups(connection) if ready else []
    return [
        (rule.pattern, holder.group)
        for rule in ready
        for holder in found
        if holder.floor <= rule.gone_to and overlaps(holder.pattern, rule.pattern)
    ]


def trim(apply: Apply, batches_max: Any) -> int | Rejection:
    """Apply `retention.trim`: run one slice and return the number of events removed.

    The slice counts at most `batches_max` batches and trims at most as many.
    """
    if not is_count(batches_max, 1):
        return malformed("batches_max: expected a positive integer")
    connection = apply.connection
    rules = load(connection)
    if not rules:
        return 0
    bounds = _Bounds(
        min(batches_max, RETENTION_SLICE_BATCHES_MAX),
        RETENTION_SLICE_EVENTS_MAX,
        RETENTION_SLICE_BYTES_MAX,
    )
    matcher = _RuleMatcher(rules)
    matcher.sweep = cap_sweep.load(connection)
    last = log.last_revision(connection)
    before = [rule.row() for rule in rules]
    _count(connection, rules, matcher, last, bounds)
    ready = [rule for rule in rules if _has_work(connection, rule, last - 1, apply.steady_ms)]
    removed = 0
    if ready:
        found = protected_groups(connection)
        share = _Bounds._make(bound // len(ready) for bound in bounds)
        losses = LossCounter(apply, last)
        for rule in ready:
            trim_pass = _TrimPass(apply, rule, matcher, _limit(rule, last, found), losses)
            if rule.is_cap and apply.version >= cap_sweep.SINCE:
                needs = Needs(apply, found)
                removed += trim_pass.run_around(needs, share)
                found = [each for each in found if each not in needs.groups]
            else:
                removed += trim_pass.run(share)
            if rule.is_cap:
                _report_lost_events(apply, trim_pass, found)
        losses.store()
    if matcher.cap is not None and apply.version >= cap_sweep.SINCE:
        _store_sweep(apply, matcher.cap, matcher.sweep, last)
    store(connection, [rule for rule, row in zip(rules, before, strict=True) if rule.row() != row])
    if any(rule.pattern == OUTPUT_TOPIC for rule in ready):
        output_retention.delete_unused_default(connection)
    return removed


def _store_sweep(apply: Apply, cap: RetentionRow, sweep: Sweep | None, last: int) -> None:
    """Decide whether the log is full, and whether the sweep starts again or has ended."""
    connection, now_ms = apply.connection, apply.steady_ms
    if sweep is not None and sweep.swept_to <= cap.gone_to and not cap.is_exceeded():
        sweep = None
    if sweep is not None:
        progress = cap_sweep.progress_of(connection, sweep)
        sweep.is_outdated |= progress != sweep.progress and sweep.restart_ms is not None
        sweep.progress = progress
    if sweep is not None and not _has_unswept(cap, sweep, _limit(cap, last, ())):
        is_full = cap.is_exceeded() and cap.is_filled_by(sweep.kept_events, sweep.kept_bytes)
        holders = sweep.main_holders() if is_full else []
        groups = protected_groups(connection) if holders else []
        sweep.full_for = sorted(
            [each.group, each.pattern] for each in groups if each.group in holders
        )
        if sweep.restart_ms is None:
            pause_ms = cap_sweep.RESTART_PAUSE_FACTOR * (now_ms - sweep.began_ms)
            sweep.restart_ms = now_ms + max(cap_sweep.RESTART_MS_MIN, pause_ms)
        elif sweep.is_outdated and now_ms >= sweep.restart_ms:
            sweep = Sweep(cap.gone_to, now_ms, full_for=sweep.full_for)
    cap_sweep.store(connection, sweep)
    apply.full_for = [] if sweep is None else sweep.full_for


def record_resized(connection: apsw.Connection, resized: Sequence[tuple[int, str, int]]) -> None:
    """Correct the rules' byte counts, given the revision, topic and growth of rewritten events."""
    rules = load(connection) if resized else []
    matcher = _RuleMatcher(rules)
    for revision, topic, growth in resized:
        for rule in (matcher.rule_of(topic), matcher.cap):
            if rule is not None and rule.is_counting and rule.gone_to < revision <= rule.counted_to:
                rule.bytes += growth
    store(connection, rules)


class _Bounds(NamedTuple):
    """Limits on how much is examined. The first batch is always examined."""

    batches: int
    events: int
    bytes: int


class _RuleMatcher:
    """Maps each event to the rule that governs it."""

    def __init__(self, rules: Sequence[RetentionRow]) -> None:
        self.rules = [rule for rule in rules if not rule.is_cap]
        self.cap = next((rule for rule in rules if rule.is_cap), None)
        self.sweep: Sweep | None = None  # of the cap
        self.counts = any(rule.is_counting for rule in rules)
        self._by_topic: dict[str, RetentionRow | None] = {}
        # Maps (depth, segment) to a bit mask of the rules whose pattern has that segment there. Bit
        # n stands for `rules[n]`, and the segment None for the end of a pattern.
        self._masks: dict[tuple[int, str | None], int] = {}
        for number, rule in enumerate(self.rules):
            for place in enumerate((*rule.pattern.split("."), None)):
                self._masks[place] = self._masks.get(place, 0) | 1 << number

    def rule_of(self, topic: str) -> RetentionRow | None:
        """Return the most specific rule that matches a topic."""
        try:
            return self._by_topic[topic]
        except KeyError:
            found = self._by_topic[topic] = self._first_match(topic.split("."))
            return found

    def _first_match(self, segments: list[str]) -> RetentionRow | None:
        """Match all rules at once, so that the cost does not grow with their number."""
        mask_at, candidates, matched = self._masks.get, -1, 0
        for depth, segment in enumerate(segments):
            matched |= candidates & mask_at((depth, ">"), 0)
            candidates &= mask_at((depth, segment), 0) | mask_at((depth, "*"), 0)
            if not candidates:
                break
        matched |= candidates & mask_at((len(segments), None), 0)
        # The rules are sorted, so the lowest set bit is the most specific match.
        return self.rules[(matched & -matched).bit_length() - 1] if matched else None

    def owns_all(self, rule: RetentionRow) -> bool:
        """Return whether whole batches can be removed without examining their events."""
        return not self.counts and len(self.rules) == 1 and rule.pattern == ">"


class _TrimPass:
    """One pass in which a rule removes its oldest events, resuming where it last stopped."""

    def __init__(
        self,
        apply: Apply,
        rule: RetentionRow,
        matcher: _RuleMatcher,
        limit: int,
        losses: LossCounter,
    ) -> None:
        self._apply = apply
        self.rule = rule
        self._matcher = matcher
        self._losses = losses
        self._limit = limit  # no event after this revision may be removed
        self._cutoff_ms = rule.age_cutoff_ms(apply.connection, apply.steady_ms)
        self.removed_by_topic: dict[str, int] = {}  # topic -> its newest removed revision
        self._edits: list[tuple[Batch, list[EventLocation]]] = []
        self.began_at = rule.gone_to
        self._removed = 0
        self._trimmed_to = 0
        self._needs: Needs | None = None
        self._sweep: Sweep | None = None  # set while it passes over needed events
        self._blockers: list[str] = []  # the groups that need the event at which it has stopped

    def run(self, bounds: _Bounds) -> int:
        """Remove events within the bounds, and return their number."""
        self.rule.gone_to = self._remove_after(self.began_at, bounds)
        return self._removed

    def run_around(self, needs: Needs, bounds: _Bounds) -> int:
        """Like `run`, for the cap: stop at a needed event, and then sweep beyond it."""
        self._needs, cap, matcher = needs, self.rule, self._matcher
        half = _Bounds._make(bound // 2 for bound in bounds)
        self.run(bounds if matcher.sweep is None else half)
        if matcher.sweep is not None and matcher.sweep.swept_to <= cap.gone_to:
            full_for = matcher.sweep.full_for
            matcher.sweep = Sweep(cap.gone_to, self._apply.steady_ms, full_for=full_for)
        if self._blockers:
            sweep = self._sweep = matcher.sweep or Sweep(cap.gone_to, self._apply.steady_ms)
            matcher.sweep = sweep
            sweep.holders = dict.fromkeys(self._blockers, 0) | sweep.holders
            if _has_unswept(cap, sweep, self._limit):
                sweep.swept_to = self._remove_after(sweep.swept_to, half)
        elif matcher.sweep is not None and matcher.sweep.swept_to <= cap.gone_to:
            matcher.sweep = None
        lagging = [each.group for each in needs.groups if each.floor < self._trimmed_to]
        record_kept(self._apply, lagging, self._trimmed_to)
        return self._removed

    def _remove_after(self, start: int, bounds: _Bounds) -> int:
        """Remove events after a revision, and return the revision reached."""
        connection = self._apply.connection
        if start >= self._limit:
            return start
        found, reached = _read(connection, start, self._limit, bounds)
        for batch in found:
            stopped_at = self._plan_batch(batch, start)
            if stopped_at is not None:
                reached = stopped_at - 1
                break
        edits, self._edits = self._edits, []
        for batch, kept in edits:
            kept_revisions = frozenset(location.revision for location in kept)
            self._losses.count_deleted(batch, kept_revisions)
            self._apply.events_removed(self._apply, batch, kept_revisions)
            log.remove_events(connection, batch, kept)
        if edits:
            record_trim(connection, self.rule.pattern, self._trimmed_to)
            self._apply.trimmed_to = max(self._apply.trimmed_to, self._trimmed_to)
        return max(start, reached)

    def _goes_on(self, is_old: bool) -> bool:
        if self._sweep is not None:
            return _has_unswept(self.rule, self._sweep, self._limit)
        return is_old or self.rule.is_exceeded()

    def _plan_batch(self, batch: Batch, start: int) -> int | None:
        """Plan the removals from one batch. Return the revision at which to stop, if any."""
        rule, matcher = self.rule, self._matcher
        is_old = batch.wall_ms <= self._cutoff_ms
        last = batch.first_revision + batch.count - 1
        if not self._goes_on(is_old):
            return max(batch.first_revision, start + 1)
        if matcher.owns_all(rule) and last <= self._limit:
            self._edits.append((batch, []))
            self._removed += batch.count
            self._trimmed_to = last
            return None
        kept: list[EventLocation] = []
        stopped_at: int | None = None
        locations = log.event_locations(batch)
        needed = {} if self._needs is None else self._needs.of_batch(batch)
        for location in locations:
            size_bytes = location.end - location.start
            owner = matcher.rule_of(location.topic)
            is_governed = rule.is_cap or owner is rule
            if stopped_at is not None or location.revision <= start or not is_governed:
                kept.append(location)
            elif location.revision > self._limit or not self._goes_on(is_old):
                stopped_at = location.revision
                kept.append(location)
            elif location.revision in needed:
                kept.append(location)
                if self._sweep is None:
                    stopped_at, self._blockers = location.revision, needed[location.revision]
                else:
                    self._sweep.keep(size_bytes, needed[location.revision])
            else:
                self._trimmed_to = self.removed_by_topic[location.topic] = location.revision
                for each in (owner, matcher.cap, matcher.sweep):
                    if each is not None:
                        each.forget(location.revision, size_bytes)
        if len(kept) < len(locations):
            self._removed += len(locations) - len(kept)
            self._edits.append((batch, kept))
        return stopped_at


def _count(
    connection: apsw.Connection,
    rules: Sequence[RetentionRow],
    matcher: _RuleMatcher,
    last: int,
    bounds: _Bounds,
) -> None:
    """Advance the counts of all counting rules in one pass."""
    counting = [rule for rule in rules if rule.is_counting]
    behind = min((rule.counted_to for rule in counting), default=last)
    if behind >= last:
        return
    found, reached = _read(connection, behind, last, bounds)
    for batch in found:
        for location in log.event_locations(batch):
            for rule in (matcher.rule_of(location.topic), matcher.cap):
                if rule is not None and rule.is_counting and location.revision > rule.counted_to:
                    rule.events += 1
                    rule.bytes += location.end - location.start
    for rule in counting:
        rule.counted_to = max(rule.counted_to, reached)


def _read(
    connection: apsw.Connection, after: int, up_to: int, bounds: _Bounds
) -> tuple[list[Batch], int]:
    """Read the batches with events in `(after, up_to]`.

    Also return the revision reached, which is `up_to` unless a bound is hit first.
    """
    found: list[Batch] = []
    events = size = 0
    for batch in log.batches(connection, after + 1):
        if batch.first_revision > up_to:
            break
        events += batch.count
        size += len(batch.blob)
        if found and (
            len(found) >= bounds.batches or events > bounds.events or size > bounds.bytes
        ):
            return found, batch.first_revision - 1
        found.append(batch)
    return found, up_to


def _has_work(connection: apsw.Connection, rule: RetentionRow, newest: int, steady_ms: int) -> bool:
    """Return whether the rule would remove its next event if no group held it back."""
    if rule.gone_to >= newest:
        return False
    if rule.pattern == OUTPUT_TOPIC and rule.gone_to >= output_retention.tail(connection):
        return False
    if rule.is_exceeded():
        return True
    if rule.max_age_ms is None:
        return False
    oldest = connection.execute(
        "SELECT wall_ms FROM event_batches WHERE first_revision + count > ?1"
        " AND first_revision >= (SELECT coalesce(max(first_revision), 0) FROM event_batches"
        " WHERE first_revision <= ?1) ORDER BY first_revision LIMIT 1",
        (rule.gone_to + 1,),
    ).get
    return oldest is not None and int(oldest) <= rule.age_cutoff_ms(connection, steady_ms)


def _limit(rule: RetentionRow, last: int, found: Sequence[ProtectedGroup]) -> int:
    """Return the newest revision that the rule may remove.

    This excludes the newest event of the log, uncounted events, and events that a protected group
    has yet to read.
    """
    limit = last - 1
    if rule.is_counting:
        limit = min(limit, rule.counted_to)
    if not rule.is_cap:
        holder = blocking_group(rule, found)
        if holder is not None:
            limit = min(limit, holder.floor)
    return limit


def _report_lost_events(
    apply: Apply, trim_pass: _TrimPass, found: Sequence[ProtectedGroup]
) -> None:
    """Emit an event naming the protected groups that lost unread events to the cap.

    Each group is reported only once until it has caught up.
    """
    reported = reported_lagging_groups(apply.connection)
    floors = {one.group: one.floor for one in found}
    behind = [
        name for name in reported if floors.get(name, trim_pass.began_at) < trim_pass.began_at
    ]
    new = [
        one.group
        for one in sorted(found, key=lambda one: one.group)
        if one.group not in behind and _has_lost_events(one, trim_pass.removed_by_topic)
    ]
    if new:
        apply.emit(SYSTEM_RETENTION_CAPPED, None, [trim_pass.rule.gone_to + 1, new], apply.meta)
    if new or behind != reported:
        store_lagging_groups(apply.connection, sorted([*behind, *new]))


def _has_lost_events(holder: ProtectedGroup, taken: Mapping[str, int]) -> bool:
    """Return whether a group had not read some of the removed events."""
    matches = compiled(holder.pattern).matches
    return any(
        revision > holder.floor and (topic in ADDRESSED or matches(topic))
        for topic, revision in taken.items()
    )
