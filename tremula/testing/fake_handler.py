"""The events that one handler of a `FakeCluster` has yet to finish, in order per key.

This is a small model of a node's hook service. `read` turns new events into items, applying the
filter, debounce and throttle. `claim` picks the next item or batch that may start, and `settle`
completes it, schedules its retry or gives up.

A hook on keys (`@hook(keys=PREFIX)`) gets its items from `FakeFeed`. It begins with a *pass*, which
delivers every existing key, after its `on_reset` function if it has one. A *resync* starts another
pass. Its failures are retried without end.
"""

from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from tremula.events import calls
from tremula.events.addressing import TIMER_FIRED, recipient
from tremula.events.event import Event
from tremula.events.key_changes import CONTINUES, NO_RESET_WARNING, RESYNCED_WITHOUT_RESET
from tremula.runtime.api.delivery import Delivery, to_delivery, to_redelivery
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed, Succeeded
from tremula.testing.fake_keys import FakeFeed, change_in, with_old
from tremula.testing.fake_log import unsupported
from tremula.testing.fake_policy import HookPolicy
from tremula.testing.fake_state import FakeState
from tremula.testing.fake_topics import group_name

State = Literal["completed", "scheduled", "dead", "skipped"]
_RESET_TRANSACTIONS_MAX: Final = 10_000  # an `on_reset` that always continues would hang the test


@dataclass(eq=False)
class FakeItem:
    """An unfinished event."""

    delivery: Delivery
    key: str  # of its order
    first_ms: int  # when it arrived, or the first event that it has replaced
    is_timer: bool = False
    refusal: str | None = None  # why it fails without its function
    is_alone: bool = False  # it joins no batch, and no newer event replaces it
    is_running: bool = False
    is_filtered: bool = False  # a change that is kept only to replace an earlier one that fails
    coalesced: int = 0  # how many events it has replaced
    shaped_ms: int = 0  # when its debounce or throttle ends
    retry_ms: int = 0  # when its backoff or snooze ends
    failures: int = 0
    error: str | None = None  # of its last attempt
    waited_ms: int = 0  # the sum of its backoffs, even of those that a test has skipped


class FakeWorker(NamedTuple):
    """An open `hook_worker` block, or the latest `run_hooks`, which lasts until the test ends."""

    policy: HookPolicy
    program_loop: Any  # the asyncio loop of the block, or None


class FakeHandler:
    """It begins at the start of the log. Hold the state's lock to use it."""

    def __init__(self, state: FakeState, policy: HookPolicy) -> None:
        self.policy = policy
        self.items: dict[int, FakeItem] = {}  # by revision
        self.dead_letters: dict[int, str] = {}
        self._workers: dict[object, FakeWorker] = {}  # by id, the newest last
        self._addresses = {group_name(policy.name)}  # also those of its former names
        self._state = state
        self._log = state.log
        self._position = 0  # in the log's events
        self._taken: set[int] = set()  # the revisions of those that were for this handler
        self._throttled_ms: dict[str, int] = {}  # until when, by key
        self._reset_transactions = 0
        self._is_pass_pending = False  # no worker has begun to take the keys of the pass
        self.feed = FakeFeed(self._log, group_name(policy.name))  # used only with `keys`
        if policy.keys is not None:
            self._position = len(self._log.events)
            self.resync()

    @property
    def is_active(self) -> bool:
        return bool(self._workers) and self.policy.options.get("enabled", True)

    @property
    def program_loop(self) -> Any:
        loops = (each.program_loop for each in reversed(self._workers.values()))
        return next(filter(None, loops), None)

    def add_worker(self, worker_id: object, worker: FakeWorker) -> None:
        self._deploy(worker.policy)
        self._workers.pop(worker_id, None)
        self._workers[worker_id] = worker

    def remove_worker(self, worker_id: object) -> None:
        """Continue with the functions of the newest remaining worker, if there is one."""
        if self._workers.pop(worker_id, None) and self._workers:
            self._deploy(next(reversed(self._workers.values())).policy)

    def rename(self, name: str) -> None:
        """Keep the position and the timers, and stop the workers of the former name."""
        self._state.topics.move_timers(self.policy.name, name)
        self.feed.group = group_name(name)
        self._addresses.add(self.feed.group)
        self._workers.clear()

    def _deploy(self, policy: HookPolicy) -> None:
        """Continue with what may be another version of the hook."""
        previous = self.policy
        if (previous.keys is None) != (policy.keys is None):
            raise unsupported(f"adding or removing the keys of {policy.name}")
        self.policy = policy
        if policy.keys is None:
            self._position = 0  # its patterns may now match earlier events
        elif previous.keys != policy.keys:
            self.resync()
            if self._needs_on_reset():
                self.feed.report("its `keys` have changed, and it reads `old` but has no on_reset")
        elif policy.on_reset and not previous.on_reset and self._is_in_pass():
            self.resync()
        elif previous.options.get("filter") != policy.options.get("filter"):
            self.feed.report("its filter has changed")
        if policy.on_reset is None and (reset := self._pending_reset()):
            if reset.is_running:
                raise unsupported("removing an on_reset while it runs")
            self._remove(reset)
            self.feed.report("its on_reset was removed before it had ended")

    def resync(self) -> None:
        """Begin a pass. It replaces all unfinished changes but the removals."""
        if any(item.is_running for item in self.items.values()):
            raise unsupported("a resync while its hook runs")
        self.read()
        changes = [item.delivery for item in self.items.values() if item.delivery.is_change]
        removals = [with_old(each, 0, None) for each in changes if change_in(each).is_removal]
        self.items.clear()
        has_reset = self.policy.on_reset is not None
        for delivery in removals + self.feed.start_pass(str(self.policy.keys), has_reset=has_reset):
            self._accept(delivery, is_timer=False)
        self._reset_transactions = 0
        self._is_pass_pending = True
        if has_reset:
            self._add_reset()

    def key_details(self) -> dict[str, Any]:
        """Return the fields that `hooks.info` has only for a hook on keys."""
        failing = [
            {"key": item.delivery.event.key, "failures": item.failures, "error": item.error}
            for item in self.items.values()
            if item.failures
        ]
        is_resetting = self._pending_reset() is not None
        remaining = self.feed.listed if is_resetting else 0
        progress = {
            "group": self.feed.group,
            "pass_number": self.feed.pass_number,
            "is_listing": is_resetting,
            "listed": self.feed.listed - remaining,
            "remaining": remaining,
            "failing": len(failing),
            "is_resetting": is_resetting,
            "needs_resync": self.feed.needs_resync,
        }
        warnings = [NO_RESET_WARNING] if self._needs_on_reset() else []
        if self.policy.rules and (warning := self.policy.rules.filter_warning()):
            warnings.insert(0, warning)
        details: dict[str, Any] = {}
        if self.feed.has_resync_warning and self.feed.needs_resync is None:
            details["resync_warning"] = RESYNCED_WITHOUT_RESET
        return details | {"key_progress": [progress], "failing_keys": failing, "warnings": warnings}

    def read(self) -> None:
        """Take the new events, and drop those that can no longer run."""
        for event in self._log.events[self._position :]:
            if event.revision not in self._taken and (delivery := self._delivery_of(event)):
                self._taken.add(event.revision)
                self._accept(delivery, is_timer=event.topic == TIMER_FIRED)
        self._position = len(self._log.events)
        for item in list(self.items.values()):
            if self.is_obsolete(item) and not item.is_running:
                self._remove(item)
        if self.policy.keys is not None:
            self._replace_failed_changes()

    def is_obsolete(self, item: FakeItem) -> bool:
        """Return whether it is a call that has ended, or a timer that was replaced or cancelled."""
        revision = item.delivery.revision
        if item.is_timer:
            return self._state.topics.fired_timer(revision) is None
        return item.delivery.is_call and revision not in self._state.calls.deadlines_ms

    def timer_state(self, topic: str, fired: int | None) -> str:
        if fired in self.dead_letters:
            return "dead_letter"
        if self.policy.timer_problem(topic):
            return "no_function"
        if not self.is_active:
            return "suspended"
        return "pending" if fired is None else "fired"

    def claim(
        self, others: Sequence[FakeHandler], tried: Container[FakeItem], *, is_timed: bool
    ) -> list[FakeItem]:
        """Start the next event or batch, if any. Debounce and throttle wait only if `is_timed`."""
        if self._is_pass_pending and not self._pending_reset():
            self._is_pass_pending = False
        earlier = [each for each in others if each.policy.name in self.policy.after]
        now_ms = self._log.elapsed_ms
        held_keys: set[str] = set()
        batch: list[FakeItem] = []
        for revision, item in self.items.items():
            if item.is_filtered or self.is_obsolete(item):
                continue
            is_early = now_ms < item.retry_ms or (is_timed and now_ms < item.shaped_ms)
            is_preceded = any(revision in each.items for each in earlier)
            if is_early or is_preceded or item.is_running or item in tried:
                held_keys.add(item.key)
                if item.delivery.is_reset:  # it is the first, and holds all keys
                    break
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

    def settle(self, batch: Sequence[FakeItem], outcome: Outcome) -> State:
        state: State = "completed"
        for item in batch:
            item.is_running = False
            if isinstance(outcome, Postponed):
                state = "scheduled"
                item.is_alone |= outcome.splits_batch
                if not (outcome.splits_batch and len(batch) > 1):
                    item.retry_ms = self._log.elapsed_ms + max(1, outcome.delay_ms)
            elif isinstance(outcome, Failed):
                state = self._fail(item, outcome, is_in_batch=len(batch) > 1)
            if state != "scheduled":
                self._remove(item)
        if isinstance(outcome, Succeeded):
            self.feed.note_reads(batch[-1].delivery.revision, outcome.key_flags)
            if outcome.key_flags & CONTINUES:
                self._add_reset()
        return state

    def _add_reset(self) -> None:
        self._reset_transactions += 1
        if self._reset_transactions > _RESET_TRANSACTIONS_MAX:
            raise RuntimeError(f"on_reset has continued for {_RESET_TRANSACTIONS_MAX} transactions")
        item = FakeItem(self.feed.reset(), "", self._log.elapsed_ms, is_alone=True)
        self.items = {item.delivery.revision: item, **self.items}

    def _is_in_pass(self) -> bool:
        """A key that waits for a retry does not keep a pass from finishing."""
        untried = (item.delivery for item in self.items.values() if not item.retry_ms)
        return self._is_pass_pending or any(
            change_in(each).reason == "existing" for each in untried
        )

    def _pending_reset(self) -> FakeItem | None:
        return next((item for item in self.items.values() if item.delivery.is_reset), None)

    def _needs_on_reset(self) -> bool:
        return self.feed.reads_old and self.policy.on_reset is None

    def _replace_failed_changes(self) -> None:
        """Leave only the newest change of a failing key, with the value that was handled last."""
        firsts: dict[str | None, FakeItem] = {}  # by key
        for item in list(self.items.values()):
            first = firsts.setdefault(item.delivery.event.key, item)
            if first is not item and first.failures and not first.is_running:
                failed = change_in(first.delivery)
                item.delivery = with_old(item.delivery, failed.old_revision, failed.old_value)
                item.failures = first.failures
                item.error = first.error
                item.is_alone = True
                self._remove(first)
                first = firsts[item.delivery.event.key] = item
            if first.is_filtered:
                self._remove(firsts.pop(item.delivery.event.key))

    def _fail(self, item: FakeItem, failed: Failed, *, is_in_batch: bool) -> State:
        """Record a failed attempt, and schedule a retry if one is left. Return the item's state."""
        item.is_alone = True
        if failed.never_blocks and self.policy.keys is None:  # its effects were rejected
            return self._give_up(item, failed.error, "dead")
        # The events of a failed batch run again one by one, and this failure does not count.
        if is_in_batch:
            return "scheduled"
        item.failures += 1
        item.error = failed.error
        is_last = failed.final or self.policy.retries.is_last(item.failures, item.waited_ms)
        delay_ms = failed.retry_in_ms
        if delay_ms is None:
            delay_ms = self.policy.backoff_ms(item.failures, item.delivery)
        item.waited_ms += max(1, delay_ms)
        item.retry_ms = self._log.elapsed_ms + max(1, delay_ms)
        if item.delivery.is_call:
            deadline_ms = self._state.calls.deadlines_ms.get(item.delivery.revision, 0)
            is_last = is_last or item.retry_ms >= deadline_ms
        elif self.policy.on_failure == "block":
            is_last = False
        elif self.policy.holds(item.delivery):
            is_last = failed.final
        if not is_last:
            return "scheduled"
        state: State = "skipped" if self.policy.on_failure == "skip" else "dead"
        return self._give_up(item, failed.error, state)

    def _give_up(self, item: FakeItem, error: str, state: State) -> State:
        revision = item.delivery.revision
        if item.delivery.is_call:
            self._state.calls.finish(revision, calls.FAILED, error.encode(errors="replace"))
            return "skipped"
        if state == "dead":
            self.dead_letters[revision] = error
        elif timer_id := self._state.topics.fired_timer(revision):
            self._state.topics.cancel_delayed(timer_id)
        return state

    def _delivery_of(self, event: Event) -> Delivery | None:
        if self.policy.keys is not None:
            return self.feed.change_of(event)
        if recipient(event) in self._addresses:
            return to_redelivery(event, lambda revision: None)
        is_wanted = recipient(event) is None and self.policy.function_for(event.topic) is not None
        return to_delivery(event) if is_wanted else None

    def _accept(self, delivery: Delivery, *, is_timer: bool) -> None:
        """Add an item for an event, unless the filter excludes it."""
        item = FakeItem(delivery, self.policy.order_key(delivery), self._log.elapsed_ms, is_timer)
        rules = self.policy.rules
        try:
            if not (is_timer or rules is None or rules.passes_filter(delivery)):
                if delivery.is_call:
                    item.refusal = "the filter of the handler excludes this call"
                elif delivery.is_change:
                    item.is_filtered = True
                else:
                    return
        except ValueError as error:
            item.refusal = str(error)
        item.is_alone = is_timer or item.refusal is not None
        if self.policy.coalesces and not item.is_alone:
            self._coalesce(item)
        self.items[delivery.revision] = item

    def _coalesce(self, item: FakeItem) -> None:
        """For debounce or throttle: replace the key's waiting item, and set the due time."""
        last = next((each for each in reversed(self.items.values()) if each.key == item.key), None)
        if last is not None and not last.is_alone:
            self._remove(last)
            item.first_ms = last.first_ms
            item.coalesced = last.coalesced + 1
        quiet_ms = self._log.elapsed_ms + self.policy.debounce_ms
        debounced_ms = min(quiet_ms, item.first_ms + self.policy.debounce_ms_max)
        item.shaped_ms = max(debounced_ms, self._throttled_ms.get(item.key, 0))

    def _remove(self, item: FakeItem) -> None:
        del self.items[item.delivery.revision]
