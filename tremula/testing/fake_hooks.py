"""Deliver the events of a `FakeCluster` to hooks, one attempt at a time and in order per key."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, NamedTuple, NoReturn, Protocol

from tremula.client.blocking import BlockingClient
from tremula.events.decoded import Event
from tremula.events.topics import Pattern, did_you_mean
from tremula.jobs.backoff import HOOK_RETRIES, Retries
from tremula.limits.events import EFFECT_HOPS_MAX
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import validate_function
from tremula.runtime.api.delivery import Delivery, to_delivery
from tremula.runtime.api.exceptions import Refused
from tremula.runtime.api.hook_options import IN_WORKER, HookKeywords
from tremula.runtime.api.marks import MARK, Mark
from tremula.runtime.calls.attempt import log_failure
from tremula.runtime.calls.limits import within_limits
from tremula.runtime.calls.logs import WorkerLog
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.runtime.calls.payloads import missing_context, validate_hook
from tremula.runtime.loading.declarations import unstacked
from tremula.shadowing import find, has_full_distribution
from tremula.testing.fake_attempt import FakeAttempt
from tremula.testing.fake_jobs import unsupported
from tremula.testing.fake_keys import FakeFeed
from tremula.testing.fake_loops import LoopCheck
from tremula.testing.fake_state import FakeState
from tremula.values.units import backoff_in_ms, in_ms

_State = Literal["completed", "scheduled", "dead", "skipped"]


class DefaultLimits(NamedTuple):
    """The `OutcomeLimits` of a node that sets none."""

    error_bytes_max: int = 2 * 1024
    effects_per_event_max: int = 100
    effect_steps_max: int = 5_000
    effects_bytes_max: int = 1024 * 1024


class NodeRules(Protocol):
    """The part of a hook that needs the code of nodes."""

    def passes_filter(self, delivery: Delivery) -> bool: ...


@dataclass(frozen=True, kw_only=True)
class HookRun:
    """One attempt of a hook in a `FakeCluster`."""

    handler: str  # the handler's name
    events: tuple[Event, ...]  # its event, or those of its batch
    attempt: int  # the number of the attempt, from 1
    state: _State  # "completed", "dead", "skipped", or "scheduled" for a retry or after a snooze
    error: str | None  # why it failed
    log: str  # the text that it logged


@dataclass
class Progress:
    """What one handler has done with each event, by revision."""

    finished: set[int] = field(default_factory=set)
    scheduled: set[int] = field(default_factory=set)
    failures: dict[int, int] = field(default_factory=dict)  # these events no longer join a batch
    waited_ms: dict[int, int] = field(default_factory=dict)  # the delays of their retries
    dead_letters: dict[int, str] = field(default_factory=dict)
    filter_errors: dict[int, str] = field(default_factory=dict)
    coalesced: dict[int, int] = field(default_factory=dict)  # how many events each has replaced
    read_until: int = 0  # the last revision that was filtered and coalesced
    feed: FakeFeed | None = None  # of a hook on keys


class _Hook:
    """The options of one `@hook` that the fake applies."""

    def __init__(
        self, function: Callable[..., Any], mark: Mark, progress: dict[str, Progress]
    ) -> None:
        options: dict[str, Any] = mark.options
        self.function = function
        self.name = str(mark.name or getattr(function, "__name__", type(function).__name__))
        _validate(self.name, function, mark)
        self._rules = _node_rules(self.name, mark)
        self.progress = progress.setdefault(self.name, Progress())
        self.pattern = Pattern(str(mark.pattern))
        self.batch_max: int = options.get("batch_max", 1)
        self.max_hops: int = options.get("max_hops") or EFFECT_HOPS_MAX
        self._retries = _retries_of(options)
        self._on_failure = options.get("on_failure")
        if "keys" in options:
            self._on_failure = "block"
            self.progress.feed = self.progress.feed or FakeFeed(
                options["keys"], f"hook.{self.name}"
            )
        self._has_one_order = options.get("order_by") == "handler"
        after = options.get("after", ())
        names = [after] if isinstance(after, str) else after
        self._after = [name.removeprefix(IN_WORKER) for name in names]
        self._coalesces = any(
            in_ms(name, options.get(name), options.get(f"{name}_ms"))
            for name in ("debounce", "throttle")
        )

    def read(self, log: Sequence[Delivery]) -> Sequence[Delivery]:
        """Finish the new events that the filter excludes, or that a newer one replaces. Return the
        log as this hook sees it."""
        progress, last_revision = self.progress, log[-1].revision if log else 0
        if (feed := progress.feed) is not None:
            failed = {revision for revision, count in progress.failures.items() if count}
            feed.supersede([*filter(self.needs, feed.changes(log))], failed)
            log = feed.changes(log)
        unstarted: dict[str, int] = {}  # the newest such revision of each key
        for delivery in filter(self.needs, log):
            revision, key = delivery.revision, self._key(delivery)
            if revision > progress.read_until and not self._passes_filter(delivery):
                progress.finished.add(revision)
            elif self._coalesces and revision not in progress.failures:
                if replaced := unstarted.get(key):
                    progress.finished.add(replaced)
                    progress.coalesced[revision] = 1 + progress.coalesced.pop(replaced, 0)
                unstarted[key] = revision
        progress.read_until = last_revision
        return log

    def _passes_filter(self, delivery: Delivery) -> bool:
        """An event on which the filter fails gets an attempt of its own, which reports that."""
        try:
            return self._rules is None or self._rules.passes_filter(delivery)
        except ValueError as error:
            self.progress.filter_errors[delivery.revision] = str(error)
            self.progress.failures[delivery.revision] = 0
            return True

    def needs(self, delivery: Delivery) -> bool:
        is_open = delivery.revision not in self.progress.finished
        return is_open and self.pattern.matches(delivery.topic)

    def batches(self, log: Sequence[Delivery], hooks: Sequence[_Hook]) -> Iterator[list[Delivery]]:
        """Yield the events of each attempt. The caller runs it before it takes the next."""
        earlier = [each for each in hooks if each.name in self._after]
        held_keys: set[str] = set()
        batch: list[Delivery] = []
        for delivery in filter(self.needs, log):
            if batch and not self._may_join(batch, delivery):
                yield batch
                held_keys.update(map(self._key, filter(self.needs, batch)))
                batch = []
            is_scheduled = delivery.revision in self.progress.scheduled
            if is_scheduled or any(each.needs(delivery) for each in earlier):
                held_keys.add(self._key(delivery))
            if self._key(delivery) not in held_keys:
                batch.append(delivery)
        if batch:
            yield batch

    def settle(self, revisions: Sequence[int], outcome: Outcome) -> _State:
        state: _State = "completed" if isinstance(outcome, Succeeded) else "scheduled"
        if isinstance(outcome, Failed):
            state = self._count_failure(revisions, outcome)
            if state == "dead":
                self.progress.dead_letters |= dict.fromkeys(revisions, outcome.error)
        elif state == "scheduled" and self._coalesces:  # it has started, so none replaces it
            self.progress.failures.setdefault(revisions[0], 0)
        if state != "scheduled":
            self.progress.finished.update(revisions)
        elif len(revisions) == 1 or not isinstance(outcome, Failed):  # a failed batch splits now
            self.progress.scheduled.update(revisions)
        return state

    def _count_failure(self, revisions: Sequence[int], failed: Failed) -> _State:
        failures = self.progress.failures
        if failed.never_blocks and self.progress.feed is None:  # its effects were rejected
            return "dead"
        if len(revisions) > 1:
            failures.update(dict.fromkeys(revisions, 0))
            return "scheduled"
        (revision,) = revisions
        failures[revision] = failures.get(revision, 0) + 1
        is_last = failed.final or self._is_exhausted(revision, failed)
        if not is_last or self._on_failure == "block":
            return "scheduled"
        return "skipped" if self._on_failure == "skip" else "dead"

    def _is_exhausted(self, revision: int, failed: Failed) -> bool:
        """The fake has no clock. Each retry counts for `retry_for` with the delay that it skips."""
        attempt, waited = self.progress.failures[revision], self.progress.waited_ms
        waited_ms, delay_ms = waited.get(revision, 0), failed.retry_in_ms
        if delay_ms is None:
            delay_ms = self._retries.backoff.random_delay_ms(attempt, random=0.5)  # the average
        waited[revision] = waited_ms + max(1, delay_ms)
        return self._retries.is_last(attempt, waited_ms)

    def _may_join(self, batch: Sequence[Delivery], delivery: Delivery) -> bool:
        has_failed = self.progress.failures.keys() & {batch[0].revision, delivery.revision}
        return len(batch) < self.batch_max and not has_failed

    def _key(self, delivery: Delivery) -> str:
        return "" if self._has_one_order else delivery.order_key


class HookAttempt(FakeAttempt[HookRun]):
    """One attempt at an event or a batch. Implements `JobChannel`."""

    def __init__(
        self, state: FakeState, client: BlockingClient, hook: _Hook, batch: Sequence[Delivery]
    ) -> None:
        self._hook = hook
        self._log = ""
        revision = batch[-1].revision
        context = HookContext(
            deliveries=tuple(batch),
            handler=hook.name,
            attempt=1 + hook.progress.failures.get(revision, 0),
            fencing_token=1,
            cluster_id=state.cluster_id,
            log=WorkerLog(revision, self),
            is_batch=hook.batch_max > 1,
            coalesced=hook.progress.coalesced.get(revision, 0),
            clients=self,
            job=self,
        )
        error = hook.progress.filter_errors.get(revision)
        function = hook.function if error is None else partial(_refuse, error)
        super().__init__(state, lambda: client, function, context)

    def settle(self, outcome: Outcome, *, raise_errors: bool) -> HookRun:
        __tracebackhide__ = True
        return super().settle(within_limits(outcome, DefaultLimits()), raise_errors=raise_errors)

    def put_back(self) -> None:
        self._hook.progress.scheduled -= {each.revision for each in self._context.deliveries}

    def record(self, outcome: Outcome) -> HookRun:
        log_failure(self._context, outcome)
        events = self._context.events
        return HookRun(
            handler=self._hook.name,
            events=events,
            attempt=self._context.attempt,
            state=self._hook.settle([event.revision for event in events], outcome),
            error=outcome.error if isinstance(outcome, Failed) else None,
            log=self._log,
        )

    def report(self, text: str, percent: int | None) -> None:
        self._log += text


class FakeHooks:
    """The handlers that a test has run. Each begins at the start of the log."""

    def __init__(self, state: FakeState, client: BlockingClient) -> None:
        self.progress: dict[str, Progress] = {}
        self._state = state
        self._client = client

    def attempts(self, functions: Sequence[Any], scheduled: bool) -> Iterator[HookAttempt]:
        """Yield each attempt that can start, including those for the events that they cause."""
        if not functions or not all(hasattr(each, MARK) for each in functions):
            raise TypeError("expected functions with @hook, as in run_hooks(note_order)")
        declared = [each for function in functions for each in unstacked(function)]
        if any(getattr(each, MARK).group for each in declared):
            raise TypeError("the fake cluster cannot run a HookGroup: use a simulated cluster")
        hooks = [_Hook(each, getattr(each, MARK), self.progress) for each in declared]
        if len({hook.name for hook in hooks}) < len(hooks):
            raise TypeError("two hooks have the same name: give one another `name`")
        if scheduled:
            for hook in hooks:
                hook.progress.scheduled.clear()
        loops = LoopCheck()
        max_hops = max(hook.max_hops for hook in hooks)
        # For each hop, `after` may need a round for each hook, and a split batch another.
        for _ in range(2 * len(hooks) * (max_hops + 1)):
            with self._state.lock:
                log = list(map(to_delivery, self._state.events))
            views = [hook.read(log) for hook in hooks]
            is_idle = True
            for hook, view in zip(hooks, views, strict=True):
                for batch in hook.batches(view, hooks):
                    is_idle = False
                    before = len(self._state.events)
                    yield HookAttempt(self._state, self._client, hook, batch)
                    caused = self._state.events[before:]
                    loops.record(hook.name, hook.max_hops, batch[-1].event, caused)
            if is_idle:
                return
        raise RuntimeError(
            f"the hooks keep triggering each other: a cluster allows {max_hops} hops"
        )


def _validate(name: str, function: Callable[..., Any], mark: Mark) -> None:
    options = mark.options
    known = HookKeywords.__annotations__
    if mark.pattern is None:
        raise TypeError(f"{name} has no pattern; for a job, use run_jobs")
    for key in options.keys() - known.keys():
        raise TypeError(f'{name}: @hook has no option "{key}"{did_you_mean(key, known)}')
    if mark.on_reset is not None:
        raise unsupported(f"the on_reset of {name}")
    problem = validate_function(function) or validate_hook(function, options.get("batch_max"))
    if problem := problem or missing_context(function):
        raise TypeError(f"{name} {problem}")


def _retries_of(options: dict[str, Any]) -> Retries:
    given = dict(options)
    if "retry_count" in options:
        given.setdefault("max_attempts", 1 + options["retry_count"])
    delays = options.get("backoff", options.get("retry_pauses", ()))
    given["backoff_ms"] = backoff_in_ms(delays) or None
    for name in ("backoff_max", "retry_for"):
        given[f"{name}_ms"] = in_ms(name, options.get(name), options.get(f"{name}_ms"))
    return HOOK_RETRIES.with_options(given)


def _node_rules(name: str, mark: Mark) -> NodeRules | None:
    """Validate a hook's options as a node does, unless only the client is installed."""
    if has_full_distribution():
        build: Any = find("hooks.offline:OfflineHook")
        rules: NodeRules = build(name, mark)
        return rules
    if "filter" in mark.options:
        raise unsupported(f"the filter of {name} with only tremula-client installed")
    return None


def _refuse(error: str, context: HookContext) -> NoReturn:
    raise Refused(error)
