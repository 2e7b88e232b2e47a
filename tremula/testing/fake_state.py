"""The requests that a `FakeCluster` supports: effects, and reading back what they have written.

tests/tremula/testing/test_contract.py and test_differential.py run them against a node too.

An effect is a write such as `put` or `submit`. `execute` looks a request up in two tables, and
passes it to the part that has the keys, topics, calls or jobs. Those in `_writes` are also
validated, and recorded for the test to inspect.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final
from uuid import uuid4

from tremula.effects import Effect
from tremula.errors import LimitExceeded, Malformed, Rejected
from tremula.events import calls
from tremula.events.topics import is_reserved
from tremula.outbox import rows
from tremula.runtime.calls.hazard_reporter import HazardLog
from tremula.testing.fake_calls import FakeCalls
from tremula.testing.fake_jobs import FakeJobs
from tremula.testing.fake_log import NO_TRACE, FakeLog, WriteCause, unsupported
from tremula.testing.fake_runs import FakeRuns
from tremula.testing.fake_store import FakeStore
from tremula.testing.fake_topics import FakeTopics
from tremula.values import read_sets

_BATCH_OPERATIONS_MAX: Final = 1_000  # a node's default
_NOT_ITEMS: Final = ("txn", "batch", *calls.HOOK_EFFECTS)
_TO_QUEUES: Final = ("job.submit", "workflow.signal")  # their second argument is a topic


class FakeState:
    """Hold `lock` to use anything but `execute`."""

    def __init__(self) -> None:
        self.cluster_id = uuid4().hex
        self.lock = threading.RLock()
        self.effects: list[Effect] = []
        self.hazards = HazardLog()
        self.log = FakeLog()
        self.store = FakeStore(self.log)
        self.topics = FakeTopics(self.log)
        self.calls = FakeCalls(self.log)
        self.jobs = FakeJobs(self.log)
        self.runs = FakeRuns(self.log, self.jobs)
        self._timed_parts = (self.store, self.topics, self.calls, self.jobs)
        self._writes: dict[str, Callable[..., Any]] = {
            "put": self.store.put,
            "delete": self.store.delete,
            "increment": self.store.increment,
            "publish": self.topics.publish,
            "publish_later": self.topics.publish_later,
            "emit": self.topics.emit,
            "respond": self.topics.respond,
            calls.SET_TIMER: self.topics.set_timer,
            calls.CANCEL_TIMER: self.topics.cancel_timer,
            "job.submit": self.jobs.submit,
            "workflow.signal": self.runs.signal,
        }
        self.requests: dict[str, Callable[..., Any]] = {  # those that are not recorded
            "ping": lambda: None,
            "session.open": lambda: 1,  # no response gets lost, so nothing is sent twice
            "session.close": lambda client_id: True,
            "get": self.store.get,
            "range": self.store.range,
            "count": self.store.count,
            read_sets.CHECK: self.store.check,
            "batch": self._batch,
            "txn": self._txn,
            "publish_batch": self._publish_batch,
            "delayed.cancel": self.topics.cancel_delayed,
            "reply.forget": self.topics.forget_reply,
            calls.FINISH_CALL: self.calls.finish,
            "job.show": self.jobs.show,
            "job.list": self.jobs.listing,
            "job.find": lambda *args: [row["id"] for row in self.jobs.listing(*args)],
            "job.wait": self.jobs.wait,
            "job.output": self.jobs.write_output,
            "job.cancel": self.jobs.cancel,
            "workflow.show": self.runs.show,
        }

    def execute(self, name: str, args: Sequence[Any], trace: WriteCause = NO_TRACE) -> Any:
        """Return the result of a request, or raise its error."""
        with self.lock, self._caused_by(trace):
            self.log.check_hops(trace)
            return self._apply(name, args)

    def commit(self, items: Sequence[Sequence[Any]], trace: WriteCause) -> None:
        """Apply all effects of an attempt, each `[name, argument, ...]`, or none."""
        with self._caused_by(trace):
            self._apply_atomically(items)

    def due_times(self) -> list[int]:
        return [due_ms for part in self._timed_parts for due_ms in part.due_times()]

    def advance_to(self, elapsed_ms: int) -> None:
        self.log.elapsed_ms = elapsed_ms
        for part in self._timed_parts:
            part.apply_due()

    def forget_history(self, jobs_kept: int) -> None:
        """Limit the memory of a state that lasts as long as its process."""
        self.effects.clear()
        self.log.events.clear()
        self.log.traces.clear()
        self.log.due_by_wall_ms.clear()
        self.runs.signals.clear()
        self.jobs.forget_finished(jobs_kept)

    @contextmanager
    def _caused_by(self, trace: WriteCause) -> Iterator[None]:
        self.log.trace = trace
        yield
        self.topics.apply_due()  # a delay may be zero

    def _apply(self, name: str, args: Sequence[Any]) -> Any:
        if name in self.requests:
            return self.requests[name](*args)
        if name not in self._writes:
            raise unsupported(f'the request "{name}"')
        if name == "publish_later" and args[-1] is None:
            args = args[:-1]  # the client's `at_ms`, which the effect does not have
        effect = Effect(name, tuple(args))
        if name == calls.SET_TIMER:
            validate(Effect("publish_later", effect.arguments[:-1]))
        elif name != calls.CANCEL_TIMER:
            validate(effect)
        result = self._writes[name](*args)
        self.effects.append(effect)
        return result

    def _apply_atomically(self, items: Sequence[Sequence[Any]]) -> list[Any]:
        if len(items) > _BATCH_OPERATIONS_MAX:
            raise LimitExceeded("batch_operations_max", len(items), _BATCH_OPERATIONS_MAX)
        effect_count = len(self.effects)
        try:
            with self.log.transaction():
                return [self._apply(name, args) for name, *args in items]
        except Exception:
            del self.effects[effect_count:]
            raise

    def _batch(self, items: list[Any]) -> list[int]:
        if not items:
            raise Rejected("malformed", "batch: expected a non-empty list")
        before = self.log.revision
        self._txn([], items)
        return [before + 1, self.log.revision - before]

    def _txn(
        self, compares: list[Any], then: list[Any], otherwise: list[Any] | None = None
    ) -> list[Any]:
        otherwise = otherwise or []
        for name, *_ in then + otherwise:
            if name in _NOT_ITEMS:
                raise Rejected("malformed", f"{name} cannot be inside a batch or a transaction")
            if name == "range":
                raise unsupported("a range inside a batch or a transaction")
        results = [self.store.compare(*each) for each in compares]
        return [all(results), self._apply_atomically(then if all(results) else otherwise)]

    def _publish_batch(self, events: list[Any]) -> list[Any]:
        if not events:
            raise Rejected("malformed", "publish_batch: expected a non-empty list of events")
        before = newest = self.log.revision
        duplicates = []
        revisions = self._apply_atomically([["publish", *event] for event in events])
        for position, revision in enumerate(revisions):
            if revision <= newest:
                duplicates.append([position, revision])
            newest = max(newest, revision)
        return [before + 1, newest - before, duplicates]


def validate(effect: Effect) -> None:
    """Make the checks that need no state, which the outbox has, and raise a node's errors."""
    has_topic = effect.name not in (*read_sets.KEY_WRITES, "respond")
    if has_topic:
        topic = str(effect.arguments[1 if effect.name in _TO_QUEUES else 0])
        if is_reserved(topic):
            raise Rejected("reserved_topic", f'"{topic}" is reserved for system events')
    try:
        rows.encode(effect)
    except Malformed as error:
        raise Rejected(error.code, error.detail) from None
    except LimitExceeded as error:
        is_event_key = has_topic and error.limit == "key_bytes"
        raise Rejected(Malformed.kind if is_event_key else error.code, str(error)) from None
