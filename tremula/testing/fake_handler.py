"""The events that one handler of a `FakeCluster` has yet to finish, in order per key."""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Literal

from tremula.events import calls
from tremula.events.addressing import TIMER_FIRED, recipient
from tremula.events.event import Event
from tremula.runtime.api.delivery import Delivery, to_delivery, to_redelivery
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed
from tremula.testing.fake_keys import FakeFeed, superseding
from tremula.testing.fake_policy import HookPolicy
from tremula.testing.fake_state import FakeState
from tremula.testing.fake_topics import group_name

State = Literal["completed", "scheduled", "dead", "skipped"]


@dataclass(eq=False)
class Item:
    """An unfinished event."""

    delivery: Delivery
    key: str  # of its order
    first_ms: int  # when it arrived, or the first event that it has replaced
    is_timer: bool = False
    refusal: str | None = None  # why it fails without its function
    is_alone: bool = False  # it joins no batch, and no newer event replaces it
    is_running: bool = False
    coalesced: int = 0  # how many events it has replaced
    shaped_ms: int = 0  # when its debounce or throttle ends
    retry_ms: int = 0  # when its backoff or snooze ends
    failures: int = 0
    waited_ms: int = 0  # the sum of its backoffs, even of those that a test has skipped


class FakeHandler:
    """It begins at the start of the log. Hold the state's lock to use it."""

    def __init__(self, state: FakeState, policy: HookPolicy) -> None:
        self.policy = policy
        self.items: dict[int, Item] = {}  # by revision
        self.dead_letters: dict[int, str] = {}
        self.has_failed_events = False
        self._state = state
        self._log = state.log
        self._position = 0  # in the log's events
        self._throttled_ms: dict[str, int] = {}  # until when, by key
        self._feed: FakeFeed | None = None
        if policy.keys is not None:
            self._feed = FakeFeed(policy.keys, group_name(policy.name))
            self._position = len(self._log.events)
            for delivery in self._feed.existing(self._log.events):
                self._accept(delivery, is_timer=False)

    def read(self) -> None:
        """Take the new events, and drop those that can no longer run."""
        for event in self._log.events[self._position :]:
            if delivery := self._delivery_of(event):
                self._accept(delivery, is_timer=event.topic == TIMER_FIRED)
        self._position = len(self._log.events)
        failing: dict[str, Item] = {}
        for item in [each for each in self.items.values() if not each.is_running]:
            key = item.delivery.order_key
            if self.is_obsolete(item):
                self._remove(item)
            elif key in failing:
                item.delivery = superseding(item.delivery, failing[key].delivery)
                self._remove(failing[key])
                failing[key] = item
            elif item.failures and self._feed is not None:
                failing[key] = item

    def is_obsolete(self, item: Item) -> bool:
        """Return whether it is a call that has ended, or a timer that was replaced or cancelled."""
        revision = item.delivery.revision
        if item.is_timer:
            return self._state.topics.fired_timer(revision) is None
        return item.delivery.is_call and revision not in self._state.calls.deadlines_ms

    def claim(
        self, others: Sequence[FakeHandler], tried: Container[Item], *, is_timed: bool
    ) -> list[Item]:
        """Start the next event or batch, if any. Debounce and throttle wait only if `is_timed`."""
        earlier = [each for each in others if each.policy.name in self.policy.after]
        now_ms = self._log.elapsed_ms
        held_keys: set[str] = set()
        batch: list[Item] = []
        for revision, item in self.items.items():
            if self.is_obsolete(item):
                continue
            is_early = now_ms < item.retry_ms or (is_timed and now_ms < item.shaped_ms)
            is_preceded = any(revision in each.items for each in earlier)
            if is_early or is_preceded or item.is_running or item in tried:
                held_keys.add(item.key)
            if item.key in held_keys:
                continue
            if not (batch and item.is_alone):
                batch.append(item)
            if item.is_alone or len(batch) == self.policy.batch_max:
                break
        for item in batch:
            item.is_running = True
            if self.policy.coalesces and not item.is_alone:
                item.is_alone = True
                self._throttled_ms[item.key] = now_ms + self.policy.throttle_ms
        return batch

    def due_times(self) -> list[int]:
        return [max(item.retry_ms, item.shaped_ms) for item in self.items.values()]

    def settle(self, batch: Sequence[Item], outcome: Outcome) -> State:
        state: State = "completed"
        for item in batch:
            item.is_running = False
            if isinstance(outcome, Postponed):
                state = "scheduled"
                item.retry_ms = self._log.elapsed_ms + max(1, outcome.delay_ms)
            elif isinstance(outcome, Failed):
                state = self._fail(item, outcome, is_in_batch=len(batch) > 1)
            if state != "scheduled":
                self._remove(item)
        return state

    def _fail(self, item: Item, failed: Failed, *, is_in_batch: bool) -> State:
        item.is_alone = True
        if failed.never_blocks and self._feed is None:  # its effects were rejected
            return self._give_up(item, failed.error, "dead")
        if is_in_batch:  # it splits now
            return "scheduled"
        item.failures += 1
        retries = self.policy.retries
        is_last = failed.final or retries.is_last(item.failures, item.waited_ms)
        delay_ms = failed.retry_in_ms
        if delay_ms is None:
            delay_ms = retries.backoff.random_delay_ms(item.failures, random=0.5)  # the average
        item.waited_ms += max(1, delay_ms)
        item.retry_ms = self._log.elapsed_ms + max(1, delay_ms)
        if item.delivery.is_call:
            deadline_ms = self._state.calls.deadlines_ms.get(item.delivery.revision, 0)
            is_last = is_last or item.retry_ms >= deadline_ms
        elif self.policy.on_failure == "block":
            is_last = False
        if not is_last:
            return "scheduled"
        state: State = "skipped" if self.policy.on_failure == "skip" else "dead"
        return self._give_up(item, failed.error, state)

    def _give_up(self, item: Item, error: str, state: State) -> State:
        revision = item.delivery.revision
        self.has_failed_events = True
        if item.delivery.is_call:
            self._state.calls.finish(revision, calls.FAILED, error.encode(errors="replace"))
            return "skipped"
        if state == "dead":
            self.dead_letters[revision] = error
        elif timer_id := self._state.topics.fired_timer(revision):
            self._state.topics.cancel_delayed(timer_id)
        return state

    def _delivery_of(self, event: Event) -> Delivery | None:
        if self._feed is not None:
            return self._feed.change_of(event)
        if recipient(event) == group_name(self.policy.name):
            return to_redelivery(event, lambda revision: None)
        is_wanted = recipient(event) is None and self.policy.function_for(event.topic) is not None
        return to_delivery(event) if is_wanted else None

    def _accept(self, delivery: Delivery, *, is_timer: bool) -> None:
        item = Item(delivery, self.policy.order_key(delivery), self._log.elapsed_ms, is_timer)
        rules = self.policy.rules
        try:
            if not (is_timer or rules is None or rules.passes_filter(delivery)):
                if not delivery.is_call:
                    return
                item.refusal = "the filter of the handler excludes this call"
        except ValueError as error:
            item.refusal = str(error)
        item.is_alone = is_timer or item.refusal is not None
        if self.policy.coalesces and not item.is_alone:
            self._coalesce(item)
        self.items[delivery.revision] = item

    def _coalesce(self, item: Item) -> None:
        last = next((each for each in reversed(self.items.values()) if each.key == item.key), None)
        if last is not None and not last.is_alone:
            self._remove(last)
            item.first_ms = last.first_ms
            item.coalesced = last.coalesced + 1
        quiet_ms = self._log.elapsed_ms + self.policy.debounce_ms
        debounced_ms = min(quiet_ms, item.first_ms + self.policy.debounce_ms_max)
        item.shaped_ms = max(debounced_ms, self._throttled_ms.get(item.key, 0))

    def _remove(self, item: Item) -> None:
        del self.items[item.delivery.revision]
