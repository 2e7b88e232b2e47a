"""Settle the leased events of a competing group: acks with effects, nacks, extensions, dead
letters.

Only the first outcome within the lease counts. A member that is late, was replaced, or repeats
itself gets `fenced`, even if no other member has the event yet. So a request may be retried when
its response was lost: it is not applied twice.

A lease is one row with the events of one fetch, each as `[revision, attempt, size, order key]`.
Settling removes events from that row. A request that has only *plain* acks, without results or
effects, takes the fast path `_complete_all`. All others go through `_apply_verdicts`.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgpack

from pubsub.apply import Apply
from pubsub.consumer_groups.competing_leases import active_lease_rows
from pubsub.group_state import competing_tables as tables
from pubsub.group_state import conflict_queues, contention, leasing_groups
from pubsub.group_state.competing_tables import CompetingGroup, PendingEvent
from pubsub.group_state.conflict_queues import WHOLE_JOB, Member
from pubsub.group_state.effect_unit import (
    EFFECTS_REFUSED_PREFIX,
    apply_unit,
    check_cost,
    is_traced,
    parse_operations,
)
from pubsub.group_state.job_tables import result_bytes_max
from pubsub.group_state.queue import Queue
from pubsub.released_wording import for_entry
from tremula.events import sources
from tremula.events.event import expand_meta
from tremula.groups.steps import verdict_steps
from tremula.limits.events import (
    CHECKPOINT_EFFECTS_MAX,
    LEASE_MS_MAX,
    LEASE_MS_MIN,
    REDELIVERY_DELAY_MS_MAX,
    SETTLE_ITEMS_MAX,
)
from tremula.values import read_sets
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

_CANCELLED: Final = "the job was cancelled: stop working on it"
_NACKED: Final = "nacked"
_REVISION: Final = PendingEvent._fields.index("revision")  # for its fields as a plain tuple
_ALWAYS: Final = 0
_JOBS_SINCE: Final = 7  # entry version


def settle(
    apply: Apply, group: Any, member: Any, items: Any, effects: Any
) -> list[list[Any]] | Rejection:
    """Settle leased events in order. `items` is `[[revision, token, verdict, argument], ...]`:

    - `"ack"`, nil: complete it. A job may have a result instead of nil: a JSON string, or bytes.
    - `"nack"`, nil or `[delay_ms | nil, error | nil]`: redeliver it after the delay or the group's
      backoff. After `max_deliveries` it becomes a dead letter.
    - `"extend"`, lease_ms | nil: its lease ends that long from now, but never sooner than before.
    - `"later"`, delay_ms: redeliver it without counting this delivery.
    - `"dead"`, error: dead-letter it at once.

    Extending a job that is being cancelled is rejected as `cancelled`. Its lease keeps its
    deadline, and it may be settled until then.

    `effects` is `[[revision, [[operation, args], ...]], ...]`, each for an event that is acked
    here. They are applied atomically with the ack. If the dead-letter list is full, a new dead
    letter waits for space. A third item is the traceparent of the attempt; with no operations, it
    may accompany any verdict.

    Returns `[[revision, code, detail], ...]` for the rejected items: `fenced`, or the code of
    rejected effects, whose event had no effect and is now a dead letter. After `conflict` or
    `key_reserved`, it is instead delivered again, and this delivery does not count.
    """
    acks = None if effects else _plain_acks(items)
    problem = None if acks else _validate_items(items, apply.version)
    if problem is not None:
        return problem
    parsed = _parse_effects(apply, effects, items)
    if isinstance(parsed, Rejection):
        return parsed
    units, traceparents = parsed
    row = leasing_groups.load(apply, group)
    if row is None:
        return tables.reject_not_competing(apply.connection, group)
    if acks:
        return _complete_all(apply, row, member, acks)
    if not isinstance(row, Queue) and any(
        verdict == "ack" and result is not None for _, _, verdict, result in items
    ):
        return malformed("ack: only jobs have a result")
    leases = _Leases(apply, row, member)
    verdicts = {
        revision: steps
        for revision, _, verdict, argument in items
        if (steps := verdict_steps(verdict, argument))
    }
    if problem := check_cost(apply, units, verdicts, set(leases.dying(items))):
        return problem
    refused = _apply_verdicts(apply, row, leases, items, units, traceparents)
    leases.store()
    row.store()
    return refused


def ack(apply: Apply, group: Any, member: Any, leases: Any) -> list[list[Any]] | Rejection:
    """Like `settle` for plain acks. `leases` is `[[token, [revision, ...]], ...]`. Hot path."""
    acks = _acks_by_lease(leases)
    if not acks:
        return malformed(
            f"leases: expected a list of [token, [revision, ...]] with 1 to {SETTLE_ITEMS_MAX}"
            " different revisions"
        )
    row = leasing_groups.load(apply, group)
    if row is None:
        return tables.reject_not_competing(apply.connection, group)
    return _complete_all(apply, row, member, acks)


def _apply_verdicts(
    apply: Apply,
    row: CompetingGroup,
    leases: _Leases,
    items: Sequence[Any],
    units: dict[int, Any],
    traceparents: dict[int, str],
) -> list[list[Any]]:
    """Apply each item of a settle, and return the rejected ones."""
    refused: list[list[Any]] = []
    meta = apply.meta
    for revision, token, verdict, argument in items:
        traceparent = traceparents.get(revision)
        apply.meta = meta if traceparent is None else _with_traceparent(meta, traceparent)
        if verdict == "extend" and leases.is_cancelling(token, revision):
            refused.append([revision, "cancelled", for_entry(apply.version, _CANCELLED)])
            continue
        if verdict == "extend":
            lease_ms = row.settings.lease_ms if argument is None else argument
            event = leases.extend(token, revision, apply.elapsed_ms + lease_ms)
        else:
            event = leases.take(token, revision)
        if event is None:
            refused.append(_fenced(apply, revision, token))
        elif verdict == "ack":
            unit = units.get(revision)
            result = None
            if unit is not None:
                source = sources.of_group(row.name)
                job = Member(revision, WHOLE_JOB) if isinstance(row, Queue) else None
                result = apply_unit(
                    apply, revision, unit, row.HOP, traceparent, source=source, member=job
                )
            if not isinstance(result, Rejection):
                row.complete(event, argument)
                continue
            refused.append([revision, result.code, result.detail])
            if result.code in read_sets.RETRIED:
                _run_again(apply, row, event, result.code)
            else:
                row.dead_letter(event, f"{EFFECTS_REFUSED_PREFIX}{result.code}: {result.detail}")
        elif verdict == "nack":
            delay_ms, error = argument or (None, None)
            row.record_failure(event, _NACKED if error is None else error, delay_ms)
        elif verdict == "later":
            if argument and isinstance(row, Queue):  # a job that is only released keeps its turn
                contention.withdraw(apply, Member(revision, WHOLE_JOB))
            row.postpone(event, argument)
        elif verdict == "dead":
            row.dead_letter(event, argument)
    apply.meta = meta
    return refused


def _with_traceparent(meta: Any, traceparent: str) -> list[Any]:
    actor, correlation_id, causation_id, hops, _ = expand_meta(meta)
    return [actor, correlation_id, causation_id, hops, traceparent]


def _run_again(apply: Apply, row: CompetingGroup, event: PendingEvent, code: str) -> None:
    """Deliver an event again whose transaction has lost, without counting this delivery."""
    job = Member(event.revision, WHOLE_JOB)
    if isinstance(row, Queue) and conflict_queues.is_waiting(apply, job):
        row.wait_for_turn(event)
    else:
        row.postpone(event, contention.rerun_delay_ms(apply, event.revision, code))


def _plain_acks(items: Any) -> dict[int, int] | None:
    """Return each revision's token if all items are plain acks, as usual, or else None.

    Hot path.
    """
    if items.__class__ is not list or not 0 < len(items) <= SETTLE_ITEMS_MAX:
        return None
    if set(map(type, items)) != {list} or set(map(len, items)) != {4}:
        return None
    revisions, tokens, verdicts, arguments = zip(*items, strict=True)
    if set(map(type, revisions + tokens)) != {int} or min(revisions) < 0 or min(tokens) < 0:
        return None
    if verdicts.count("ack") != len(items) or arguments.count(None) != len(items):
        return None
    acks = dict(zip(revisions, tokens, strict=True))
    return acks if len(acks) == len(items) else None


def _acks_by_lease(leases: Any) -> dict[int, int] | None:
    """Return each revision's token, or None if the argument of `ack` is malformed. Hot path."""
    acks: dict[int, int] = {}
    count = 0
    for lease in leases if leases.__class__ is list else ():
        if lease.__class__ is not list or len(lease) != 2 or lease[1].__class__ is not list:
            return None
        token, revisions = lease
        count += len(revisions)
        if not is_count(token) or count > SETTLE_ITEMS_MAX:
            return None
        if set(map(type, revisions)) != {int} or min(revisions) < 0:
            return None
        acks |= dict.fromkeys(revisions, token)
    return acks if len(acks) == count else None


def _complete_all(
    apply: Apply, group: CompetingGroup, member: Any, acks: dict[int, int]
) -> list[list[Any]]:
    """Settle plain acks in bulk. Hot path."""
    found: list[Any] = []
    for token in dict.fromkeys(acks.values()):
        for lease_id, _, blob in active_lease_rows(apply, group.id, member, token):
            events = msgpack.unpackb(blob, use_list=False)
            left = [event for event in events if acks.get(event[_REVISION]) != token]
            if len(left) < len(events):
                tables.rewrite_lease(apply.connection, lease_id, left)
                found += (
                    [each for each in events if acks.get(each[_REVISION]) == token]
                    if left
                    else events
                )
    group.in_flight -= len(found)
    group.complete_all(found)
    group.store()
    if len(found) == len(acks):
        return []
    settled = {event[_REVISION] for event in found}
    return [
        _fenced(apply, revision, token)
        for revision, token in acks.items()
        if revision not in settled
    ]


def _fenced(apply: Apply, revision: int, token: int) -> list[Any]:
    return [
        revision,
        "fenced",
        for_entry(apply.version, f"the lease with token {token} has expired"),
    ]


@dataclass(slots=True, eq=False, repr=False)
class _Lease:
    """A lease row while its events are being settled."""

    id: int | None  # None: not written yet
    deadline_ms: int
    events: dict[int, PendingEvent]


class _Leases:
    """The leases of one member that are being settled. A fetch creates one; extensions split it."""

    __slots__ = ("_apply", "_by_deadline", "_by_revision", "_changed", "_group", "_member")

    def __init__(self, apply: Apply, group: CompetingGroup, member: Any) -> None:
        self._apply = apply
        self._group = group
        self._member = member
        self._by_revision: dict[int, dict[int, _Lease]] = {}  # for each token that is loaded
        self._by_deadline: dict[tuple[int, int], _Lease] = {}  # the first of each token
        self._changed: dict[_Lease, int] = {}  # with its token

    def take(self, token: int, revision: int) -> PendingEvent | None:
        """Remove an event from its lease. Returns None if it has no unexpired lease. Hot path."""
        lease = self._for_token(token).pop(revision, None)
        if lease is None:
            return None
        self._changed[lease] = token
        self._group.in_flight -= 1
        return lease.events.pop(revision)

    def is_cancelling(self, token: int, revision: int) -> bool:
        """Check whether a job in this lease is being cancelled."""
        return revision in self._for_token(token) and self._group.is_cancelling(revision)

    def dying(self, items: Sequence[Any]) -> Iterator[int]:
        """Yield the events that these items turn into dead letters with a copy. Jobs need none."""
        if isinstance(self._group, Queue):
            return
        for revision, token, verdict, _ in items:
            if verdict in ("dead", "nack") and (lease := self._for_token(token).get(revision)):
                is_last = lease.events[revision].attempt >= self._group.settings.max_deliveries
                if is_last or verdict == "dead":
                    yield revision

    def extend(self, token: int, revision: int, deadline_ms: int) -> PendingEvent | None:
        """Move an event to a lease that ends at `deadline_ms`, unless its own ends later."""
        leases = self._for_token(token)
        if revision in leases and leases[revision].deadline_ms >= deadline_ms:
            return leases[revision].events[revision]
        event = self.take(token, revision)
        if event is None:
            return None
        self._group.in_flight += 1
        lease = self._by_deadline.setdefault((token, deadline_ms), _Lease(None, deadline_ms, {}))
        lease.events[revision] = event
        leases[revision] = lease
        self._changed[lease] = token
        return event

    def store(self) -> None:
        """Write the changed leases."""
        for lease, token in self._changed.items():
            events = list(lease.events.values())
            if lease.id is None:
                if events:
                    self._group.lease(self._member, token, lease.deadline_ms, events)
            else:
                tables.rewrite_lease(self._apply.connection, lease.id, events)

    def _for_token(self, token: int) -> dict[int, _Lease]:
        """Return the lease of each revision under a token."""
        leases = self._by_revision.get(token)
        if leases is None:
            leases = self._by_revision[token] = {}
            rows = active_lease_rows(self._apply, self._group.id, self._member, token)
            for lease_id, deadline_ms, blob in rows:
                events = {event.revision: event for event in tables.unpack_events(blob)}
                lease = _Lease(lease_id, deadline_ms, events)
                self._by_deadline.setdefault((token, deadline_ms), lease)
                leases.update(dict.fromkeys(events, lease))
        return leases


def _validate_items(items: Any, version: int) -> Rejection | None:
    """Validate the items of a settle request. Hot path."""
    if not isinstance(items, list | tuple) or len(items) > SETTLE_ITEMS_MAX:
        return malformed(f"items: expected a list of at most {SETTLE_ITEMS_MAX} items")
    for item in items:
        if not isinstance(item, list | tuple) or len(item) != 4:
            return malformed("an item is [revision, token, verdict, argument]")
        revision, token, verdict, argument = item
        if not is_count(revision) or not is_count(token):
            return malformed("revision and token must be non-negative integers")
        expected = _ARGUMENTS.get(verdict) if isinstance(verdict, str) else None
        if expected is None:
            return malformed("the verdict is ack, nack, extend, later or dead")
        is_valid, shape, since = expected
        if not is_valid(argument) or (argument is not None and version < since):
            return malformed(f"{verdict}: expected {shape}")
        if verdict == "ack" and _size_of(argument) > result_bytes_max(version):
            return malformed(f"ack: expected a result of at most {result_bytes_max(version)} bytes")
    return None


def _is_result(argument: Any) -> bool:
    return argument is None or argument.__class__ in (str, bytes)


def _size_of(result: str | bytes | None) -> int:
    return len(result.encode("utf-8", "replace") if isinstance(result, str) else result or b"")


def _is_nack(argument: Any) -> bool:
    if argument is None:
        return True
    if not isinstance(argument, list | tuple) or len(argument) != 2:
        return False
    delay_ms, error = argument
    return (delay_ms is None or (is_count(delay_ms) and delay_ms <= REDELIVERY_DELAY_MS_MAX)) and (
        error is None or isinstance(error, str)
    )


def _is_extension(argument: Any) -> bool:
    return argument is None or (is_count(argument, LEASE_MS_MIN) and argument <= LEASE_MS_MAX)


_ARGUMENTS: Final[dict[str, tuple[Callable[[Any], bool], str, int]]] = {
    "ack": (_is_result, "nil or a result", _JOBS_SINCE),
    "nack": (
        _is_nack, f"nil or [delay_ms up to {REDELIVERY_DELAY_MS_MAX} or nil, error or nil]",
        _ALWAYS,
    ),
    "extend": (_is_extension, f"nil or a lease from {LEASE_MS_MIN} to {LEASE_MS_MAX} ms", _ALWAYS),
    "later": (
        lambda argument: is_count(argument) and argument <= REDELIVERY_DELAY_MS_MAX,
        f"a delay of at most {REDELIVERY_DELAY_MS_MAX} ms", _JOBS_SINCE,
    ),
    "dead": (lambda argument: isinstance(argument, str), "the error", _ALWAYS),
}  # fmt: skip
"""For each verdict: the check of its argument, the expected form for an error, and the entry
version from which the argument may be other than nil."""


def _parse_effects(
    apply: Apply, effects: Any, items: Sequence[Any]
) -> tuple[dict[int, Any], dict[int, str]] | Rejection:
    """Return the effects and the traceparents by revision. Effects must belong to an ack."""
    if not isinstance(effects, list | tuple) or len(effects) > CHECKPOINT_EFFECTS_MAX:
        return malformed(f"effects: expected a list of at most {CHECKPOINT_EFFECTS_MAX} items")
    units: dict[int, Any] = {}
    traceparents: dict[int, str] = {}
    if not effects:
        return units, traceparents
    acked = {revision: None for revision, _, verdict, _ in items if verdict == "ack"}
    for effect in effects:
        if not isinstance(effect, list | tuple) or not (
            len(effect) == 2 or is_traced(apply, effect, 3)
        ):
            return malformed("effects: expected a list of [revision, operations]")
        revision, operations, *traceparent = effect
        if traceparent and is_count(revision):
            traceparents[revision] = traceparent[0]
            if operations == []:
                continue
        if not is_count(revision) or revision not in acked:
            return malformed("effects: each must belong to an event that this request acks")
        if revision in units:
            return malformed(f"effects: event {revision} is listed twice")
        units[revision] = None if operations is None else parse_operations(operations)
    return units, traceparents
