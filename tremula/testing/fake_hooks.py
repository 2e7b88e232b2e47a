"""Deliver the events of a `FakeCluster` to hooks, one attempt at a time and in order per key.

Each hook has a `FakeHandler` with its unfinished events. `FakeHooks` goes round the handlers and
yields an attempt for whatever can start, until a round finds nothing. `FakeCluster` runs each
attempt, whose writes may add events for the next round. A *hop* is one link in such a chain of
hooks that trigger each other, and their limit bounds the rounds.
"""

import logging
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

from tremula.client.blocking import BlockingClient
from tremula.effects import Effect
from tremula.errors import Rejected
from tremula.events import calls, sources
from tremula.events.addressing import KEY_CHANGES
from tremula.events.decoded import Event
from tremula.events.event import SYSTEM_TOPICS
from tremula.events.topics import is_reserved, validate_topic
from tremula.jobs.options import JSON
from tremula.limits.events import EFFECT_HOPS_MAX
from tremula.protocol import CALL, IDEMPOTENT
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import LOOP
from tremula.runtime.api.exceptions import Refused
from tremula.runtime.calls.attempt import log_failure
from tremula.runtime.calls.limits import within_limits
from tremula.runtime.calls.logs import WorkerLog
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.testing.fake_attempt import FakeAttempt
from tremula.testing.fake_calls import HookCallArguments
from tremula.testing.fake_handler import FakeHandler, FakeItem, FakeWorker, State
from tremula.testing.fake_log import WriteCause, unsupported
from tremula.testing.fake_loops import LoopCheck
from tremula.testing.fake_policy import HookPolicy, policies_of
from tremula.testing.fake_state import FakeState, validate
from tremula.values.read_sets import CHECK

_CLOCK_STEPS_MAX: Final = 100_000  # in one advance, which would otherwise seem to hang
_MISSING_TOPICS: Final = sorted(set(SYSTEM_TOPICS.values()) - set(KEY_CHANGES))


class DefaultLimits(NamedTuple):
    """The `OutcomeLimits` of a node that sets none."""

    error_bytes_max: int = 2 * 1024
    effects_per_event_max: int = 100
    effect_steps_max: int = 5_000
    effects_bytes_max: int = 1024 * 1024


@dataclass(frozen=True, kw_only=True)
class HookRun:
    """One attempt of a hook in a `FakeCluster`."""

    handler: str  # the handler's name
    events: tuple[Event, ...]  # its event, or those of its batch
    attempt: int  # the number of the attempt, from 1
    state: State  # "completed", "dead", "skipped", or "scheduled" for a retry or after a snooze
    error: str | None  # why it failed
    log: str  # the text that it logged


class HookAttempt(FakeAttempt[HookRun]):
    """One attempt at an event or a batch. Implements `JobChannel`."""

    def __init__(
        self,
        state: FakeState,
        client: BlockingClient,
        handler: FakeHandler,
        batch: Sequence[FakeItem],
    ) -> None:
        self._handler = handler
        self._batch = batch
        self._log = ""
        newest = batch[-1]
        context = HookContext(
            deliveries=tuple(item.delivery for item in batch),
            handler=handler.policy.name,
            attempt=1 + newest.failures,
            fencing_token=1,
            cluster_id=state.cluster_id,
            log=WorkerLog(newest.delivery.revision, self),
            is_batch=handler.policy.batch_max > 1,
            coalesced=newest.coalesced,
            clients=self,
            job=self,
            on_hazard=state.hazards.add,
        )
        function = handler.policy.function_for(context.topic)
        if function is None or newest.refusal is not None:
            function = partial(_refuse, newest.refusal or f'no function handles "{context.topic}"')
        super().__init__(state, lambda: client, function, context)
        if getattr(function, LOOP, None) != "trio":
            self.program_loop = handler.program_loop

    def settle(self, outcome: Outcome, *, raise_errors: bool) -> HookRun:
        __tracebackhide__ = True
        outcome = self._check_timers(within_limits(outcome, DefaultLimits()))
        return super().settle(outcome, raise_errors=raise_errors)

    def _check_timers(self, outcome: Outcome) -> Outcome:
        """Turn a success into a failure if it sets a timer that this handler cannot receive."""
        for name, arguments in outcome.effects if isinstance(outcome, Succeeded) else ():
            problem = name == calls.SET_TIMER and self._handler.policy.timer_problem(arguments[0])
            if problem:
                error = f"a timer goes to the handler that sets it, but {problem}"
                return Failed(error, final=True, never_blocks=True)
        return outcome

    def commit(self, effects: Sequence[Effect], trace: WriteCause) -> None:
        """Apply the hook's writes, and end the timer or the call that it has handled."""
        newest = self._batch[-1]
        revision = newest.delivery.revision
        if self._handler.is_obsolete(newest):
            return
        if newest.is_timer:
            timer_id = self._state.topics.fired_timer(revision)
            effects = [*effects, Effect("delayed.cancel", (timer_id,))]
        elif newest.delivery.is_call:  # this has no effect after a result
            no_result = Effect(calls.FINISH_CALL, (revision, calls.RETURNED, b"null", JSON))
            effects = [*effects, no_result]
        trace = trace._replace(hops=1 + self._context.event.hops)
        if any(each.name != CHECK for each in effects):
            self._state.log.check_hops(trace)
        super().commit(effects, trace)

    def put_back(self) -> None:
        for item in self._batch:
            item.is_running = False
            item.retry_ms = 0

    def record(self, outcome: Outcome) -> HookRun:
        log_failure(self._context, outcome)
        return HookRun(
            handler=self._context.handler,
            events=self._context.events,
            attempt=self._context.attempt,
            state=self._handler.settle(self._batch, outcome),
            error=outcome.error if isinstance(outcome, Failed) else None,
            log=self._log,
        )

    def report(self, text: str, percent: int | None) -> None:
        self._log += text


class FakeHooks:
    """The handlers that a test has run, and the requests that need them.

    The caller of a method that yields attempts runs each one before it takes the next.
    """

    def __init__(self, state: FakeState, client: BlockingClient) -> None:
        self.handlers: dict[str, FakeHandler] = {}
        self.renamed: dict[str, dict[int, str]] = {}  # former names, with their dead letters
        self._state = state
        self._client = client
        state.requests |= {
            CALL: lambda *args: self._call(HookCallArguments(*args), None),
            IDEMPOTENT: self._call_once,
            "timers.list": self._list_timers,
            "hook.resync": self._resync,
            "hook.dismiss": self._dismiss,
            "hooks.info": self._info,
        }

    def attempts(self, functions: Sequence[Any], scheduled: bool) -> Iterator[HookAttempt]:
        """Register hooks, and yield each of their attempts that can start now."""
        handlers = self._register(functions, "run_hooks", program_loop=None)
        with self._state.lock:
            for handler in handlers if scheduled else ():
                for item in handler.items.values():
                    item.retry_ms = 0
        yield from self._ready(handlers, lambda: False, is_timed=False)

    @contextmanager
    def worker(self, functions: Sequence[Any], program_loop: object) -> Iterator[None]:
        """Take the place of `client.hook_worker`."""
        worker_id = object()
        handlers = self._register(functions, worker_id, program_loop)
        try:
            yield
        finally:
            with self._state.lock:
                for handler in handlers:
                    handler.remove_worker(worker_id)

    def _register(
        self, functions: Sequence[Any], worker_id: object, program_loop: object
    ) -> list[FakeHandler]:
        handlers = []
        for policy in policies_of(functions):
            _warn_of_missing_events(policy)
            with self._state.lock:
                self._follow_rename(policy)
                handler = self.handlers.get(policy.name) or FakeHandler(self._state, policy)
                handler.add_worker(worker_id, FakeWorker(policy, program_loop))
                self.handlers[policy.name] = handler
                if policy.max_hops > EFFECT_HOPS_MAX:
                    source = sources.of_hook(policy.name)
                    self._state.log.raised_hop_limits[source] = policy.max_hops
            handlers.append(handler)
        return handlers

    def _follow_rename(self, policy: HookPolicy) -> None:
        """Give a new name the handler of its `renamed_from`, if the test has run that one."""
        name = policy.name
        formers = [each for each in policy.former_names if each in self.handlers]
        is_merge = len(formers) > (0 if name in self.handlers else 1)
        is_split = name not in self.handlers and self.renamed.keys() & policy.former_names
        if is_merge or is_split or name in self.renamed:
            _warn(f"a merge, split or rollback with renamed_from, so {name} may repeat events")
        elif formers:
            handler = self.handlers[name] = self.handlers.pop(formers[0])
            self.renamed[formers[0]] = handler.dead_letters
            handler.dead_letters = {}
            handler.rename(name)

    def attempts_during(
        self, duration_ms: int, awaited: int = 0, is_done: Callable[[], bool] = lambda: False
    ) -> Iterator[HookAttempt]:
        """Move the clock from one due time to the next, and yield the attempts of all handlers.

        Those that have the event `awaited` run first. This ends early once `is_done`.
        """
        log = self._state.log
        with self._state.lock:
            end_ms = log.elapsed_ms + duration_ms
            handlers = [each for each in self.handlers.values() if each.is_active]
            self._read(handlers)
            handlers.sort(key=lambda each: awaited not in each.items)
        for _ in range(_CLOCK_STEPS_MAX):
            revision = log.revision
            yield from self._ready(handlers, is_done, is_timed=True)
            with self._state.lock:
                if is_done() or log.elapsed_ms >= end_ms:
                    return
                if log.revision == revision:  # or another thread may have made a call meanwhile
                    self._step_clock(handlers, end_ms)
        raise RuntimeError(f"the hooks are still busy after {_CLOCK_STEPS_MAX} steps of the clock")

    def _step_clock(self, handlers: Sequence[FakeHandler], end_ms: int) -> None:
        times = [end_ms, *self._state.due_times()]
        times += [due_ms for handler in handlers for due_ms in handler.due_times()]
        next_ms = min(each for each in times if each > self._state.log.elapsed_ms)
        self._state.jobs.refuse_time_limits(next_ms)
        self._state.advance_to(next_ms)

    def _ready(
        self, handlers: Sequence[FakeHandler], is_done: Callable[[], bool], *, is_timed: bool
    ) -> Iterator[HookAttempt]:
        """Yield each attempt that can start, including those for the events that they cause."""
        events = self._state.log.events
        loops = LoopCheck()
        hops = EFFECT_HOPS_MAX + max((each.policy.max_hops for each in handlers), default=0)
        # For each hop, `after` may need a round for each hook, and a split batch another.
        for _ in range(1 + 2 * len(handlers) * hops):
            tried: set[FakeItem] = set()
            self._read(handlers)
            for handler in handlers:
                while True:
                    with self._state.lock:
                        if is_done():
                            return
                        batch = handler.claim(handlers, tried, is_timed=is_timed)
                    if not batch:
                        break
                    tried.update(batch)
                    before = len(events)
                    yield HookAttempt(self._state, self._client, handler, batch)
                    policy = handler.policy
                    handled = batch[-1].delivery.event
                    loops.record(policy.name, policy.max_hops, handled, events[before:])
            if not tried:
                return
        raise RuntimeError(f"the hooks still conflict or trigger each other after {hops} hops")

    def _read(self, handlers: Sequence[FakeHandler]) -> None:
        with self._state.lock:
            for handler in handlers:
                handler.read()

    def _find(self, name: str) -> FakeHandler:
        if name not in self.handlers:
            detail = f'there is no handler "{name}": pass it to FakeCluster.run_hooks first'
            raise Rejected("unknown_handler", detail)
        return self.handlers[name]

    def _find_on_keys(self, name: str) -> FakeHandler:
        if self._find(name).policy.keys is None:
            raise Rejected("malformed", f'handler: "{name}" is not a hook on keys')
        return self.handlers[name]

    def _resync(self, name: str, force: bool | None = None) -> None:
        handler = self._find_on_keys(name)
        if handler.feed.reads_old and handler.policy.on_reset is None and not force:
            detail = f'"{name}" reads previous values and has no on_reset, so it would count twice'
            raise Rejected("needs_force", detail)
        handler.resync()

    def _dismiss(self, name: str) -> bool:
        feed = self._find_on_keys(name).feed
        was_reported = feed.needs_resync is not None or feed.has_resync_warning
        feed.has_resync_warning = False
        feed.needs_resync = None
        return was_reported

    def _info(self, name: str) -> dict[str, Any]:
        if self._find(name).policy.keys is None:
            raise unsupported("hooks.info for a hook without keys")
        return {"name": name, **self.handlers[name].key_details()}

    def _call(self, call: HookCallArguments, idempotency_key: str | None) -> list[int]:
        policy = self._find(call.handler).policy
        topic = call.topic
        if topic is None:
            topic, *others = (each.text for each in policy.functions)
            if others or validate_topic(topic):
                detail = f'call: handler "{policy.name}" has no single topic, so specify one'
                raise Rejected("malformed", detail)
        event = (topic, call.key, call.payload, call.content_type, call.headers)
        validate(Effect("publish", event))
        if problem := policy.call_problem(topic):
            raise Rejected("not_callable", f'handler "{policy.name}" cannot be called: {problem}')
        return [self._state.calls.start(call._replace(topic=topic), idempotency_key)]

    def _call_once(self, key: str, context: bytes, name: str, args: list[Any]) -> list[int]:
        if name != CALL:
            raise unsupported(f'an idempotency key for "{name}"')
        call = HookCallArguments(*args)
        first = self._state.calls.recall(key, call)
        return self._call(call, key) if first is None else [first]

    def _list_timers(self, handler: str, *args: Any) -> object:
        found = self._find(handler)
        rows, more = self._state.topics.list_timers(found.policy.name, *args)
        for row in rows:
            row["state"] = found.timer_state(row["topic"], row["revision"])
        return rows, more


def _warn_of_missing_events(policy: HookPolicy) -> None:
    for pattern in policy.functions if policy.keys is None else ():
        if topic := next(filter(pattern.matches, _MISSING_TOPICS), None):
            what = f'system events such as "{topic}", which {policy.name} handles'
            if is_reserved(pattern.text):
                _warn(what)
            else:  # ordinary tests use ">", and may treat warnings as errors
                logging.getLogger("tremula.testing").warning(unsupported(what).detail)


def _warn(what: str) -> None:
    """Report a limit without raising it, so that the test can go on."""
    warnings.warn(unsupported(what).detail, stacklevel=1)


def _refuse(error: str, context: HookContext) -> NoReturn:
    raise Refused(error)
