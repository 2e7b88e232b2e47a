"""The states of keys and events, and all transitions between them (`scheduling/README.md`)."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final


class ItemState(StrEnum):
    """The state of an event that a member has read."""

    QUEUED = "queued"  # the state of its key says why
    RUNNING = "running"  # or sent to its runner in a series
    STALE = "stale"  # running, but it will not count, because an earlier event must run again
    FINISHED = "finished"  # it has an outcome, which is not committed yet
    HELD = "held"  # the cluster cannot store its outcome yet, or an earlier one of its key
    GONE = "gone"  # committed, or left in the log for a later read


class KeyState(StrEnum):
    """The state of a key. Those after ACTIVE are its possible reasons to wait."""

    IDLE = "idle"  # it has no unfinished event
    READY = "ready"  # for its turn
    ACTIVE = "active"  # some of its events are running
    RETRY = "retry"
    SNOOZE = "snooze"
    CONFLICT = "conflict"
    OUTAGE = "outage"
    DEBOUNCE = "debounce"
    THROTTLE = "throttle"
    KEY_RATE = "rate_limit_per_key"
    BATCH = "batch"
    AFTER = "after"
    COMMIT = "commit"
    DEAD_LETTERS = "dead_letters"
    QUOTA = "quota"
    HANDOVER = "handover"


class HandlerHold(StrEnum):
    """A policy that keeps all ready keys of a handler from starting."""

    RATE = "rate_limit"
    BREAKER = "breaker"


# For the path that every event takes: a global is faster to read than an enum's attribute.
QUEUED: Final = ItemState.QUEUED
RUNNING: Final = ItemState.RUNNING
FINISHED: Final = ItemState.FINISHED
GONE: Final = ItemState.GONE
IDLE: Final = KeyState.IDLE
READY: Final = KeyState.READY
ACTIVE: Final = KeyState.ACTIVE

POLICY_WAITS: Final = (
    KeyState.DEBOUNCE,
    KeyState.THROTTLE,
    KeyState.KEY_RATE,
    KeyState.BATCH,
    KeyState.AFTER,
)
"""The waits that a handler's options cause."""

HELD_WAITS: Final = (KeyState.DEAD_LETTERS, KeyState.QUOTA)
"""The waits of a key whose outcome the cluster cannot store."""

# At any time a key's events may be dropped, its wait may end, or the cluster may return an event.
_ALWAYS: Final = (KeyState.IDLE, KeyState.READY, KeyState.CONFLICT, KeyState.HANDOVER, *HELD_WAITS)

TRANSITIONS: Final[Mapping[ItemState | KeyState, tuple[ItemState | KeyState, ...]]] = {
    ItemState.QUEUED: (ItemState.RUNNING, ItemState.FINISHED, ItemState.GONE),
    ItemState.RUNNING: (ItemState.FINISHED, ItemState.QUEUED, ItemState.STALE, ItemState.GONE),
    ItemState.STALE: (ItemState.QUEUED, ItemState.GONE),
    ItemState.FINISHED: (ItemState.GONE, ItemState.QUEUED, ItemState.HELD),
    ItemState.HELD: (ItemState.FINISHED, ItemState.GONE),
    ItemState.GONE: (),
    KeyState.IDLE: _ALWAYS,
    KeyState.READY: (
        KeyState.ACTIVE,
        *_ALWAYS,
        *POLICY_WAITS,
        KeyState.COMMIT,
        KeyState.OUTAGE,
        KeyState.RETRY,  # its filter has failed before, and has no new result yet
    ),
    KeyState.ACTIVE: (*_ALWAYS, KeyState.RETRY, KeyState.SNOOZE),
    KeyState.RETRY: _ALWAYS,
    KeyState.SNOOZE: _ALWAYS,
    KeyState.CONFLICT: (*_ALWAYS, KeyState.ACTIVE),  # in the turn of an older key
    KeyState.OUTAGE: _ALWAYS,
    KeyState.DEBOUNCE: _ALWAYS,
    KeyState.THROTTLE: _ALWAYS,
    KeyState.KEY_RATE: _ALWAYS,
    KeyState.BATCH: (*_ALWAYS, KeyState.ACTIVE),  # in the batch of another key
    KeyState.AFTER: _ALWAYS,
    KeyState.COMMIT: _ALWAYS,
    KeyState.DEAD_LETTERS: _ALWAYS,
    KeyState.QUOTA: _ALWAYS,
    KeyState.HANDOVER: (*_ALWAYS, KeyState.ACTIVE),  # with the outcome of a survivor
}
