"""Determine the stage that an event has reached in a handler.

`cluster hook explain` shows one row for each handler, with a `Stage` and the reason for it. A row
is built in three steps:

1. `routing_row` says whether the event matches the handler's pattern and filter.
2. `explain` adds the stage of a matching event. Every node can read the outcome of a finished
   (*settled*) event from the replicated state of the handler's consumer group. Only the node that
   owns the event's partition knows the details of an unfinished one.
3. `merge` combines the rows of all nodes, and prefers the node that knows most.

This module is pure code.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

from hooks.attempts import history
from hooks.attempts.history import UNKNOWN_CALL
from hooks.configuration.definition import HandlerDefinition
from hooks.routing import NO_CHANGE, OTHER_KEY, Decision, RoutingVerdict
from tremula.runtime.api.delivery import Delivery

Row = dict[str, Any]


class Stage(StrEnum):
    """How far an event has progressed in a handler."""

    NO_MATCH = "no_match"  # it does not match this handler; `because` has the reason
    BEFORE = "before_start"  # it is older than the handler's start position
    DONE = "done"
    COALESCED = "coalesced"  # not run: a newer event of its key replaced it
    SKIPPED = "skipped"  # failed and skipped, because on_failure = "skip"
    DEAD_LETTER = "dead_letter"  # failed and dead-lettered
    ENDED = "ended"  # its last attempt has ended but is not checkpointed yet
    RUNNING = "running"
    RETRYING = "retrying"  # an attempt failed, and the next one is due later
    HELD = "held"  # first of its key, but may not start yet; `because` has the reason
    QUEUED = "queued"  # an earlier event of its key is not finished
    UNREAD = "unread"  # its node has not read it yet
    PAUSED = "paused"  # its group is paused
    DISABLED = "disabled"  # the handler is disabled
    REMOVED = "removed"  # no node has the handler any more
    UNOWNED = "unowned"  # no node currently owns its partition
    ELSEWHERE = "elsewhere"  # another node owns it, so ask that node
    WOULD_RUN = "would_run"  # a synthetic event that the handler would get
    WOULD_FAIL = "would_fail"  # a synthetic event for which the filter fails
    DEPENDS = "depends"  # the result depends on unspecified parts of a synthetic event


SETTLED: Final = frozenset(
    (Stage.DONE, Stage.COALESCED, Stage.SKIPPED, Stage.DEAD_LETTER, Stage.BEFORE)
)
VERDICTS: Final = frozenset((*SETTLED, Stage.NO_MATCH))


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupEventState:
    """An event's replicated state in a handler's group."""

    group: str
    partition: int
    revision: int  # to be completed: the event's, or that of the retry which has taken its place
    owner: str | None  # the member that owns the partition
    is_completed: bool  # by the floor, or individually above it
    is_paused: bool
    dead_letter: Mapping[str, Any] | None = None  # its dead letter, if any
    failure: Mapping[str, Any] | None = None  # the published failure of a skipped event
    key_failures: int = 0  # of a hook on keys, if a retry of the key has taken the event's place

    @property
    def owner_node(self) -> str | None:
        """The owner's node. A member is named `node/boot`."""
        return None if self.owner is None else self.owner.rpartition("/")[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class InFlight:
    """The state of an in-flight event on this node."""

    stage: Stage
    because: str | None = None
    attempt: int = 1  # the number of the running or next attempt
    due_in_ms: int | None = None
    coalesced: int = 0  # how many earlier events it replaced
    is_detail: bool = False  # it only adds why an event is unread, if no other stage applies


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalHistory:
    """A node's history of an event in its own group."""

    attempts: Sequence[Row] = ()  # oldest first
    replaced_by: int | None = None  # the newer event that replaced it

    @property
    def was_done(self) -> bool:
        return any(attempt["outcome"] == history.DONE for attempt in self.attempts)

    @property
    def batch(self) -> Row | None:
        """The last attempt, if it was a batch."""
        return self.attempts[-1] if self.attempts and self.attempts[-1]["events"] > 1 else None


@dataclass(frozen=True, slots=True, kw_only=True)
class HandlerFlags:
    """A handler's enabled and removed state in the cluster."""

    is_enabled: bool = True
    disabled_reason: str | None = None
    is_removed: bool = False
    is_of_workers: bool = False


_NO_HISTORY: Final = LocalHistory()


def describe_decision(
    decision: Decision, topic: str, clauses: Sequence[Sequence[Any]] = ()
) -> str | None:
    """Explain a routing decision in a sentence, or return None for a match."""
    if decision.kind is RoutingVerdict.PATTERN:
        return f'the topic {topic} does not match "{decision.detail}"'
    if decision.kind is RoutingVerdict.NOT_PUBLISHED:
        return f"publish_topics hides {topic} from handlers; it allows {decision.detail}"
    if decision is OTHER_KEY or decision is NO_CHANGE:
        return decision.detail
    if decision.kind is RoutingVerdict.FILTER:
        false = [clause for clause, result in clauses if result is False]
        return f"the condition is false: {' ... '.join(false) or decision.detail}"
    if decision.kind is RoutingVerdict.ERROR:
        return f"the condition cannot be evaluated: {decision.detail}"
    return None


def reaches(decision: Decision) -> bool:
    """Return whether the handler gets the event. A filter error counts, as a failed attempt."""
    return decision.kind in (RoutingVerdict.MATCH, RoutingVerdict.ERROR)


def routing_row(
    definition: HandlerDefinition,
    delivery: Delivery,
    decision: Decision,
    clauses: Sequence[Sequence[Any]],
    node: str,
) -> Row:
    """Return the row for an event and a handler, based on routing alone."""
    function = definition.function_of(delivery.topic)
    return {
        "handler": definition.name,
        **({"function": function} if function else {}),
        "group": None,
        "decision": decision.kind.value,
        "clauses": [[clause, result] for clause, result in clauses],
        "because": describe_decision(decision, delivery.topic, clauses),
        "attempts": [],
        "node": node,
        "owner": None,
    }


def is_settled(group_state: GroupEventState) -> bool:
    """Return whether the group has finished the event, with any outcome."""
    return group_state.dead_letter is not None or group_state.is_completed


def settled_stage(
    group_state: GroupEventState, revision: int, first_revision: int
) -> tuple[Stage, str | None]:
    """Return how the group finished the event. `first_revision` is the handler's first revision."""
    if failure := group_state.dead_letter or group_state.failure:
        stage = Stage.DEAD_LETTER if group_state.dead_letter else Stage.SKIPPED
        return stage, f"gave up after {_attempts(failure['attempts'])}: {failure['error']}"
    if revision < first_revision:
        since = f"the handler has existed since revision {first_revision}"
        return Stage.BEFORE, f"{since}; it got this event only if it was moved back"
    return Stage.DONE, None


def unsettled_stage(
    group_state: GroupEventState, switches: HandlerFlags, in_flight: InFlight | None, node: str
) -> tuple[Stage, str | None]:
    """Return the stage of an unfinished event, as far as `node` knows."""
    if in_flight is not None and not in_flight.is_detail:
        return in_flight.stage, in_flight.because
    if switches.is_removed:
        return Stage.REMOVED, "no node has this handler any more"
    if not switches.is_enabled:
        paused = (
            f"its group {group_state.group} is paused as well" if group_state.is_paused else None
        )
        return Stage.DISABLED, "; ".join(filter(None, (switches.disabled_reason, paused))) or None
    if group_state.is_paused:
        return Stage.PAUSED, f"its group {group_state.group} is paused"
    owner = group_state.owner_node
    if owner is not None and group_state.key_failures:
        failed = f"its key has failed in {_attempts(group_state.key_failures)}"
        return Stage.RETRYING, f"{failed}, and is retried with its newest value"
    if owner is None and switches.is_of_workers:
        return Stage.UNOWNED, "it waits for a worker that runs this handler"
    if owner is None:
        return Stage.UNOWNED, f"no node works on partition {group_state.partition} now"
    if owner != node:
        return Stage.ELSEWHERE, f"its partition belongs to node {owner}"
    detail = "" if in_flight is None else f": {in_flight.because}"
    return Stage.UNREAD, f"node {node} has not reached it yet{detail}"


def explain(
    group_state: GroupEventState,
    switches: HandlerFlags,
    in_flight: InFlight | None,
    *,
    node: str,
    revision: int,
    first_revision: int = 0,
    local_history: LocalHistory = _NO_HISTORY,
    coalesces: bool = False,
    changed: int | None = None,
) -> Row:
    """Return the stage and details of a matching event.

    `coalesces` means that the handler may replace events with newer ones. `changed` is the revision
    up to which another policy was active, which the event may not have matched.
    """
    if is_settled(group_state):
        stage, because = settled_stage(group_state, revision, first_revision)
        stage, because = _refine_with_history(
            stage, because, local_history, _alternative_outcomes(coalesces, changed)
        )
        in_flight = None
    else:
        stage, because = unsettled_stage(group_state, switches, in_flight, node)
        if in_flight is not None and in_flight.is_detail:
            in_flight = None
    attempt_count = local_history.attempts[-1]["attempt"] if local_history.attempts else None
    if stage in (Stage.DEAD_LETTER, Stage.SKIPPED):  # the cluster stores the attempt count
        attempt_count = (group_state.dead_letter or group_state.failure or {})["attempts"]
    return {
        "group": group_state.group,
        "partition": group_state.partition,
        "owner": group_state.owner_node,
        "stage": stage.value,
        "because": because,
        "attempt": in_flight.attempt if in_flight else attempt_count,
        "due_in_ms": in_flight.due_in_ms if in_flight else None,
        "coalesced": in_flight.coalesced if in_flight else 0,
        "stood_for_by": local_history.replaced_by if stage is Stage.COALESCED else None,
        "batch": None if local_history.batch is None else local_history.batch["revision"],
        "attempts": list(local_history.attempts),
        "node": node,
    }


def merge(responses: Iterable[Sequence[Row]]) -> list[Row]:
    """Return the best row for each handler and group, with the attempts from all nodes."""
    best: dict[tuple[str, str], Row] = {}
    attempts: dict[tuple[str, str], list[Any]] = {}
    calls: dict[tuple[str, str], Row] = {}  # a node forgets outcomes when it restarts
    for row in (row for rows in responses for row in rows):
        key = (row["handler"], row.get("group") or "")
        attempts.setdefault(key, []).extend(row.get("attempts") or ())
        if key not in best or _rank(row) < _rank(best[key]):
            best[key] = row
        if row.get("call", UNKNOWN_CALL) != UNKNOWN_CALL:
            calls[key] = row["call"]
    for key, call in calls.items():
        best[key] = {**best[key], "call": call}
    return [{**best[key], "attempts": sorted(attempts[key], key=_started)} for key in sorted(best)]


def _alternative_outcomes(coalesces: bool, changed: int | None) -> list[str]:
    """List the other possible outcomes of an event that has no attempt in the history."""
    replaced = ["a newer event of its key superseded it"] if coalesces else []
    passed_over = f"the policy that was active until revision {changed} skipped it"
    return replaced if changed is None else [*replaced, passed_over]


def _refine_with_history(
    stage: Stage, because: str | None, local_history: LocalHistory, alternatives: Sequence[str]
) -> tuple[Stage, str | None]:
    """Refine an outcome with the node's history. The state only shows that the event is done."""
    if stage not in (Stage.DONE, Stage.BEFORE):
        return stage, because
    if local_history.was_done:
        if (batch := local_history.batch) is None:
            return Stage.DONE, None
        newest = f"of which {batch['revision']} is the newest"
        return Stage.DONE, f"in one attempt at a batch of {batch['events']} events, {newest}"
    if local_history.replaced_by is not None:
        newer = f"event {local_history.replaced_by} of its key supersedes it"
        return Stage.COALESCED, f"it was not run: {newer}"
    if stage is Stage.DONE and alternatives:
        lost = f"whether it was run, or {' or '.join(alternatives)}, is not remembered"
        return stage, f"its group is done with it; {lost}"
    return stage, because


def _rank(row: Row) -> int:
    """Rank a row by how much its node knows; lower is better.

    All nodes agree on a finished event, but the one that handled it knows how. For an unfinished
    event, the owner knows most.
    """
    if row["stage"] == Stage.COALESCED:
        return 1  # unless the group was rewound and the event ran after all
    if row["stage"] in VERDICTS:
        is_known = row["stage"] not in (Stage.DONE, Stage.BEFORE)
        return 0 if is_known or LocalHistory(attempts=row["attempts"]).was_done else 2
    return 3 if row["node"] == row.get("owner") else 4


def _started(attempt: Mapping[str, Any]) -> int:
    return int(attempt.get("started_ms") or 0)


def _attempts(count: int) -> str:
    return "1 attempt" if count == 1 else f"{count} attempts"
