"""Apply the checkpoints of a hook on keys, and the operator commands that move its position.

A *hook on keys* is a handler that follows the keys below a prefix instead of a topic. Each change
has the key's `old` and `new` value, and `old` must be the `new` of the last change that the hook
has committed. A node runs a key's next event before it knows that the previous one has committed,
so only the state machine can enforce that.

When an event fails, its key is *held*, and the key's later events become *obsolete*: their effects
are discarded. The key is later *offered* to a node for a retry (`failing_keys`). The *feed* is the
hook's replicated state (`key_feeds`).

A *checkpoint* is the write that commits finished events and their effects. While one is applied,
`KeyCheckpoint.admit` is asked before the effects of each event. `finish` then holds the keys that
have failed, and releases those whose retry has succeeded.

A checkpoint has *notes* of the form `[revision, retry, flags]`. `retry` is the number of the
attempt if it ran an offer, and otherwise 0. The flags say whether the hook has read `old`, whether
that value was unknown, and whether its `on_reset` function has to run again.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

import msgpack

from hooks.configuration.definition import handler_of
from hooks.replicated import failing_keys, key_feeds, key_passes
from hooks.replicated.failing_keys import NOT_RUN, Offer
from hooks.replicated.key_feeds import RESET_KEY, Feed
from pubsub import groups
from pubsub.apply import Apply
from pubsub.consumer_groups import group_control
from pubsub.consumer_groups.checkpoint import CheckpointOutcome
from pubsub.group_state import worker_losses
from pubsub.group_state.group_tables import DeadLetter
from tremula.events.key_changes import (
    CONTINUES,
    KEY_CHANGED,
    NO_RESET_WARNING,
    READ_OLD,
    READ_UNKNOWN,
)
from tremula.limits.events import COMPLETIONS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

_WORKER_LOST: Final = "worker_lost: its worker was lost during the retry"


def validate_notes(notes: Any) -> Rejection | None:
    """Check the last argument of a checkpoint."""
    is_list = isinstance(notes, list | tuple) and len(notes) <= COMPLETIONS_MAX
    if is_list and all(type(n) is list and len(n) == 3 and all(map(is_count, n)) for n in notes):
        return None
    return malformed(f"notes: expected at most {COMPLETIONS_MAX} of [revision, retry, flags]")


class KeyCheckpoint:
    """One checkpoint of a hook on keys. It implements `CommitRules`."""

    def __init__(self, apply: Apply, feed: Feed, notes: Sequence[Sequence[int]]) -> None:
        self._apply = apply
        self._feed = feed
        self._flags = {revision: flags for revision, _, flags in notes}
        self._retries: dict[int, Offer] = {}  # those that have not failed so far
        for revision, retry, _ in notes:
            offer = retry and failing_keys.find_offer(apply.connection, feed.group_id, revision)
            if offer and retry == offer.held.failures + 1:  # otherwise it is a repetition
                self._retries[revision] = offer
        self.retried = {
            revision: msgpack.unpackb(offer.held.meta) for revision, offer in self._retries.items()
        }
        is_fencing = feed.fence_token is not None
        self._has_obsolete = is_fencing or key_feeds.has_held(apply.connection, feed.group_id)

    def admit(self, revisions: Sequence[int]) -> bool:
        """Return whether the effects of an event or a batch may be applied. Hot path.

        If one event of a batch is obsolete, the keys of the others are held, so that they run
        again.
        """
        if self._has_obsolete and any(map(self._is_obsolete, revisions)):
            self.fail(revisions, NOT_RUN)
            return False
        return True

    def _is_obsolete(self, revision: int) -> bool:
        apply, feed = self._apply, self._feed
        if (offer := self._retries.get(revision)) is not None:
            # The key was written during the retry. Only that write's event still has the value
            # that the retry has handled, so the retry cannot count if that event is gone.
            return offer.next_event is not None and apply.event_at(offer.next_event) is None
        if feed.fence_token is not None and revision <= feed.clean_revision:
            return True
        event = apply.event_at(revision)  # if retention has removed it, its key is held
        if event is None or event.topic != KEY_CHANGED:
            return True
        return revision < key_feeds.resumed_at(apply.connection, feed.group_id, str(event.key))

    def fail(self, revisions: Collection[int], error: str) -> None:
        """Hold the keys of these events for a retry."""
        self._has_obsolete = True
        for revision in sorted(revisions):
            self._flags.pop(revision, None)
            if (offer := self._retries.pop(revision, None)) is not None:
                failing_keys.hold_again(self._apply, offer, error)
            elif (event := self._apply.event_at(revision)) and event.topic == KEY_CHANGED:
                failing_keys.hold(self._apply, self._feed, event, error)

    def finish(self, outcome: CheckpointOutcome) -> list[DeadLetter]:
        """Settle the keys of an accepted checkpoint. Return the failures that are new."""
        apply, feed = self._apply, self._feed
        failed = sorted((*outcome.dead_letters, *outcome.skipped))
        for each in failed:
            self.fail([each.revision], each.error)
        if failed:
            self._uncount(outcome)
        for _, revision, *_ in outcome.refused:  # the remaining ones run again after a conflict
            self._retries.pop(revision, None)
            self._flags.pop(revision, None)
        for revision, offer in list(self._retries.items()):
            if self.admit([revision]):
                feed = self._complete_retry(feed, offer)
        for revision, flags in self._flags.items():
            if flags & READ_OLD and not feed.reads_old:
                feed = feed._replace(reads_old=True)
                if feed.lacks_reset and feed.pass_number > 1:  # its resync could not know that
                    apply.warn(NO_RESET_WARNING, handler=handler_of(feed.group))
            if flags & READ_UNKNOWN and revision > feed.clean_revision:
                feed = key_passes.report(
                    apply, feed, f"it read an unknown `old` in event {revision}"
                )
        if feed.is_exact:
            failed = [each for each in failed if each.error and each.revision not in self.retried]
        feed = feed._replace(round_failures=feed.round_failures + len(failed))
        if feed != self._feed:
            key_feeds.store(apply.connection, feed)
        return failed

    def _complete_retry(self, feed: Feed, offer: Offer) -> Feed:
        """Apply the successful retry of a key or run of `on_reset`, and return the new feed."""
        apply = self._apply
        if offer.held.key == RESET_KEY:
            if not self._flags[offer.event] & CONTINUES:
                return key_passes.end_reset(apply, feed)
            failing_keys.hold_reset(apply, feed)
            # The group's position cannot advance during a reset. Delete the completion records of
            # the earlier runs, which would otherwise reach COMPLETIONS_MAX.
            apply.connection.execute(
                "DELETE FROM group_completions WHERE group_id = ? AND revision BETWEEN ? AND ?",
                (feed.group_id, feed.clean_revision + 1, offer.event - 1),
            )
        elif offer.next_event and (next_event := apply.event_at(offer.next_event)):
            failing_keys.hold_at(apply, feed, next_event, NOT_RUN)
        else:
            failing_keys.recover(apply, offer.held)
        return feed

    def _uncount(self, outcome: CheckpointOutcome) -> None:
        """Take failed events out of the group's totals, because their keys are retried."""
        for refused in outcome.dead_letters:  # a redrive would bring back an old value
            groups.delete_dead_letters(self._apply, self._feed.group, [refused.revision])
        self._apply.connection.execute(
            "UPDATE consumer_groups SET completed = max(0, completed - ?), dead = dead - ?"
            " WHERE id = ?",
            (len(outcome.skipped), len(outcome.dead_letters), self._feed.group_id),
        )


def record_loss(apply: Apply, group: Any, revisions: Any, was_alone: Any) -> Rejection | None:
    """Apply `hook.lost`. A retry that may have killed its worker waits for its next backoff."""
    if problem := worker_losses.record(apply, group, revisions, was_alone):
        return problem
    if (feed := key_feeds.find(apply.connection, group)) is not None:
        for revision in revisions:
            if offer := failing_keys.find_offer(apply.connection, feed.group_id, revision):
                failing_keys.hold_again(apply, offer, _WORKER_LOST)
    return None


def seek(apply: Apply, group: Any, start: Any) -> int | Rejection:
    """Apply `group.seek`."""
    return _move(apply, group, lambda: groups.seek(apply, group, start))


def skip(apply: Apply, group: Any, revision: Any) -> int | Rejection:
    """Apply `group.skip`."""
    return _move(apply, group, lambda: group_control.skip(apply, group, revision))


def _move(apply: Apply, group: Any, move: Callable[[], int | Rejection]) -> int | Rejection:
    """Move a group. A hook on keys then misses or repeats changes, so it is reported."""
    if apply.version < key_feeds.EXACT_SINCE:
        return move()
    feed = key_feeds.find(apply.connection, group) if isinstance(group, str) else None
    if feed is not None and feed.has_reset:
        return malformed(
            "a hook with on_reset cannot skip or repeat changes: use"
            f" `cluster hook resync {handler_of(group)}`"
        )
    result = move()
    if feed is not None and result is not False and not isinstance(result, Rejection):
        reported = key_passes.report(apply, feed, "an operator has skipped or repeated its events")
        key_feeds.store(apply.connection, reported)
    return result
