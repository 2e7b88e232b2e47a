"""Apply checkpoints, and emit events about the outcomes of handlers.

    group.checkpoint [group, member, partitions, effects, chains, notes, orders, debts]

A checkpoint commits a consumer group's progress, like an offset commit in Kafka. `pubsub` applies
it, and this module adds what only handlers need. An event is emitted for each event that a handler
failed for good and, with `report_executions`, for each that it handled. A webhook's checkpoint also
carries its request outcomes (`deliveries`).

Nothing is emitted for an event that is itself about hooks. This prevents loops through a failing
handler of `hooks.hook.failed` or through a handler of `hooks.hook.executed`. Nothing is emitted
either for an event that retention has already deleted, because its details are gone. Operations are
deterministic and never raise on bad input.
"""

from typing import Any, Final

from hooks.configuration.definition import handler_of
from hooks.replicated import attempt_log, key_feeds
from hooks.replicated.folds import split_folds
from hooks.replicated.handled_changes import split_changes
from hooks.replicated.key_outcomes import KeyCheckpoint, validate_notes
from pubsub.apply import Apply
from pubsub.consumer_groups import capacity
from pubsub.consumer_groups import checkpoint as checkpoints
from pubsub.group_state import failed_changes, folded_rows, inheritance, key_rates
from pubsub.group_state.group_tables import truncate_error
from pubsub.group_state.heirs import is_addressed_to
from tremula.events import sources
from tremula.events.addressing import redelivery_meta
from tremula.events.catalogue import HOOK_TOPIC_PREFIX
from tremula.events.event import HOOK_EXECUTED, HOOK_FAILED
from tremula.runtime.api.delivery import Delivery, to_delivery, to_redelivery
from tremula.values.arguments import is_count, malformed
from tremula.values.read_sets import RETRIED
from tremula.values.rejection import Rejection

DEAD_LETTER: Final = "dead_letter"
SKIPPED: Final = "skipped"
RETRY: Final = "retry"


def checkpoint(
    apply: Apply,
    group: Any,
    member: Any,
    partitions: Any,
    effects: Any,
    chains: Any = None,
    notes: Any = None,
    orders: Any = None,
    debts: Any = None,
) -> list[list[Any]] | Rejection:
    """Record a group's progress, and emit events for a handler's failures and executions."""
    handler = handler_of(group) if isinstance(group, str) else None
    records: list[attempt_log.AttemptRecord] = []
    changes: list[Any] = []
    folds: list[inheritance.Fold] = []
    on_keys = rules = None
    if notes is not None and (problem := validate_notes(notes)):
        return problem
    if orders is not None and handler is None:
        return malformed("orders: only the group of a handler may have them")
    if debts is not None and not key_rates.are_debts(debts):
        return malformed(f"debts: expected at most {key_rates.DEBTS_MAX} of [checksum, ms]")
    if handler is not None:
        # A hook that follows a key prefix has a feed. Its failed keys are retried instead of
        # becoming dead letters, and `notes` describes its attempts.
        if feed := _feed_of(apply, group):
            on_keys = KeyCheckpoint(apply, feed, notes or ())
            rules = on_keys if feed.is_exact else None
        # Handlers append items to each partition's row, which `pubsub` does not know: progress past
        # snoozed events, the key changes that were handled, and webhook attempts.
        partitions, folds = split_folds(apply.version, partitions)
        partitions, changes = split_changes(apply.version, partitions)
        partitions, records = attempt_log.split_attempts(apply.version, partitions)
    apply.source = sources.of_hook(handler) if handler else sources.of_group(group)
    outcome = checkpoints.record(
        apply, group, member, partitions, effects, chains=chains, rules=rules, orders=orders
    )
    apply.source = None
    if isinstance(outcome, Rejection):
        return outcome
    if handler is not None:
        if folds:
            inheritance.fold(apply, group, folds)
        if debts and partitions:
            key_rates.record(apply, group, member, debts)
        if records:
            attempt_log.record(apply, handler, records)
        if changes or outcome.dead_letters:
            dead = [dead_letter.revision for dead_letter in outcome.dead_letters]
            codes = RETRIED if orders is None else (*RETRIED, *capacity.CODES)
            failed_changes.record(apply, group, dead, _completed(changes, outcome.refused, codes))
        if folds:
            folded_rows.prune(apply, group)
        node = member.rpartition("/")[0] or None  # a member is named NODE/BOOT_ID
        failed = [(dead_letter, DEAD_LETTER) for dead_letter in outcome.dead_letters]
        failed += [(dead_letter, SKIPPED) for dead_letter in outcome.skipped]
        if on_keys is not None:
            failed = [(each, RETRY) for each in on_keys.finish(outcome)]
        for dead_letter, verdict in sorted(failed):
            failure = (dead_letter.attempts, truncate_error(dead_letter.error), node, verdict)
            _emit_outcome(apply, HOOK_FAILED, group, dead_letter.revision, failure)
        for revision, attempts, duration_ms, events in sorted(outcome.executed):
            execution = (attempts, events, node, duration_ms)
            _emit_outcome(apply, HOOK_EXECUTED, group, revision, execution)
    return outcome.refused


def _feed_of(apply: Apply, group: str) -> key_feeds.Feed | None:
    if apply.version < key_feeds.SINCE:
        return None
    return key_feeds.find(apply.connection, group)


def _completed(changes: list[Any], refused: list[list[Any]], codes: tuple[str, ...]) -> list[Any]:
    """Return the handled changes without those that were returned with one of `codes`."""
    undone = {revision for _, revision, code, _ in refused if code in codes}
    if not undone:
        return changes
    listed = (each for each in changes if isinstance(each, list | tuple) and each)
    return [each for each in listed if is_count(each[0]) and each[0] not in undone]


def _emit_outcome(
    apply: Apply, topic: int, group: str, revision: int, details: tuple[Any, ...]
) -> None:
    """Emit an event about the outcome of another event, unless that one is about hooks.

    `details` are the fields of `FailedData` or `ExecutedData` from ATTEMPTS on.
    """
    delivery = _delivery(apply, group, revision)
    if delivery is None or delivery.topic.startswith(HOOK_TOPIC_PREFIX):
        return
    data = (handler_of(group), revision, delivery.topic, delivery.event.key, *details)
    # Record the event as the cause, so that a chain of such events and effects is bounded.
    apply.emit(topic, None, data, redelivery_meta(apply.meta, delivery.event))


def _delivery(apply: Apply, group: str, revision: int) -> Delivery | None:
    """Return the delivery that the handler got, or None if retention has deleted the event.

    A redelivery to another group is a plain event for this one.
    """
    event = apply.event_at(revision)
    if event is None:
        return None
    if is_addressed_to(apply.connection, event, group):
        return to_redelivery(event, apply.event_at)
    return to_delivery(event)
