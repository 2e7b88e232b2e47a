"""The requests that a `FakeCluster` supports: effects, and reading back what they have written.

tests/testing/test_contract.py runs each of them against a real node too.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any, Final
from uuid import uuid4

from tremula.client.api.results import Entry, Event
from tremula.effects import Effect
from tremula.errors import LimitExceeded, Malformed, Rejected
from tremula.events.topics import is_reserved
from tremula.outbox import rows
from tremula.testing.fake_jobs import FakeJobs, now_ms, unsupported
from tremula.values import read_sets
from tremula.values.counters import incremented

_BATCH_OPERATIONS_MAX: Final = 1_000  # a node's default


class FakeState:
    """Hold `lock` to use anything but `execute`."""

    def __init__(self) -> None:
        self.cluster_id = uuid4().hex
        self.lock = threading.RLock()
        self.effects: list[Effect] = []
        self.events: list[Event] = []
        self.jobs = FakeJobs()
        self._keys: dict[str, Entry] = {}
        self._message_ids: dict[tuple[str, str], int] = {}  # by topic and id
        self._revision = 0
        self._writes: dict[str, Callable[..., Any]] = {
            "put": self._put,
            "delete": self._delete,
            "increment": self._increment,
            "publish": self._publish,
            "publish_later": self._publish_later,
            "job.submit": self._submit,
        }
        self._other_requests: dict[str, Callable[..., Any]] = {
            "ping": lambda: None,
            "session.open": lambda: 1,  # no response gets lost, so nothing is sent twice
            "session.close": lambda client_id: True,
            "get": lambda key, level=None: self._keys.get(key),
            read_sets.CHECK: self._check,
            "batch": self._batch,
            "txn": self._txn,
            "publish_batch": self._publish_batch,
            "job.show": self.jobs.show,
            "job.list": self.jobs.listing,
            "job.find": lambda *args: [row["id"] for row in self.jobs.listing(*args)],
            "job.wait": self.jobs.wait,
            "job.cancel": self.jobs.cancel,
        }

    def execute(self, name: str, args: Sequence[Any]) -> Any:
        """Return the result of a request, or raise its error."""
        with self.lock:
            if name in self._other_requests:
                return self._other_requests[name](*args)
            if name not in self._writes:
                raise unsupported(f'the request "{name}"')
            if name == "publish_later" and args[-1] is None:
                args = args[:-1]  # the client's `at_ms`, which the effect does not have
            effect = Effect(name, tuple(args))
            _validate(effect)
            result = self._writes[name](*args)
            self.effects.append(effect)
            return result

    def forget_history(self, jobs_kept: int) -> None:
        """Limit the memory of a state that lasts as long as its process."""
        self.effects.clear()
        self.jobs.forget_finished(jobs_kept)

    def apply_atomically(self, items: Sequence[Sequence[Any]]) -> list[Any]:
        """Execute all items, each `[name, argument, ...]`, or none."""
        if len(items) > _BATCH_OPERATIONS_MAX:
            raise LimitExceeded("batch_operations_max", len(items), _BATCH_OPERATIONS_MAX)
        tables: list[dict[Any, Any]] = [self._keys, self._message_ids, self.jobs.by_id]
        copies = [dict(table) for table in tables]
        effect_count = len(self.effects)
        event_count = len(self.events)
        try:
            return [self.execute(name, args) for name, *args in items]
        except Exception:
            self._keys, self._message_ids, self.jobs.by_id = copies
            del self.effects[effect_count:]
            del self.events[event_count:]
            raise

    def _check(self, reads: list[Any], reserve_ms: int | None = None) -> None:
        for key, expected in reads:
            entry = self._keys.get(key)
            if read_sets.fingerprint(entry.value if entry else None) != expected:
                raise Rejected(read_sets.CONFLICT, f'another writer has changed the key "{key}"')

    def _batch(self, items: list[Any]) -> list[int]:
        if not items:
            raise Rejected("malformed", "batch: expected a non-empty list")
        before = self._revision
        self.apply_atomically(items)
        return [before + 1, self._revision - before]

    def _txn(self, compares: list[Any], then: list[Any], otherwise: object = None) -> list[Any]:
        if compares:
            raise unsupported("a transaction with compares")
        return [True, self.apply_atomically(then)]

    def _publish_batch(self, events: list[Any]) -> list[Any]:
        if not events:
            raise Rejected("malformed", "publish_batch: expected a non-empty list of events")
        before = newest = self._revision
        duplicates = []
        revisions = self.apply_atomically([["publish", *event] for event in events])
        for position, revision in enumerate(revisions):
            if revision <= newest:
                duplicates.append([position, revision])
            newest = max(newest, revision)
        return [before + 1, newest - before, duplicates]

    def _put(
        self,
        key: str,
        value: bytes,
        ttl_ms: int | None = None,
        expected_revision: int | None = None,
        lease: int | None = None,
        keep_ttl: bool | None = None,
    ) -> int:
        if keep_ttl:
            raise unsupported("keep_ttl")
        if lease is not None:
            raise unsupported("leases")
        old = self._entry_at(key, expected_revision)
        return self._store(key, value, old, None if ttl_ms is None else now_ms() + ttl_ms)

    def _increment(self, key: str, amount: int | None = None, *expiry: int | None) -> Entry:
        if any(expiry):
            raise unsupported("an increment with a TTL or lease")
        old = self._keys.get(key)
        try:
            value = incremented(old.value if old else None, 1 if amount is None else amount)
        except ValueError as problem:
            raise Rejected("invalid_counter", f'cannot increment key "{key}": {problem}') from None
        self._store(key, value, old, old.expires_ms if old else None)
        return self._keys[key]

    def _store(self, key: str, value: bytes, old: Entry | None, expires_ms: int | None) -> int:
        self._revision += 1
        new = Entry(
            key=key,
            value=value,
            create_revision=old.create_revision if old else self._revision,
            mod_revision=self._revision,
            version=old.version + 1 if old else 1,
            expires_ms=expires_ms,
        )
        self._keys[key] = new
        previous = old.mod_revision if old else 0
        data = (value, new.create_revision, new.version, previous, new.expires_ms)
        self.events.append(make_event(self._revision, "hooks.kv.write_committed", key, data))
        return self._revision

    def _delete(self, key: str, expected_revision: int | None = None) -> int:
        if self._entry_at(key, expected_revision) is None:
            return 0
        old = self._keys.pop(key)
        self._revision += 1
        data = (old.mod_revision, old.version)
        self.events.append(make_event(self._revision, "hooks.kv.delete_committed", key, data))
        return self._revision

    def _entry_at(self, key: str, expected_revision: int | None) -> Entry | None:
        entry = self._keys.get(key)
        found = entry.mod_revision if entry else 0
        if expected_revision not in (None, found):
            detail = f'key "{key}" is at revision {found}, expected {expected_revision}'
            raise Rejected("revision_mismatch", detail)
        return entry

    def _publish(
        self,
        topic: str,
        key: str | None,
        payload: bytes,
        content_type: str | None = None,
        headers: dict[str, str] | None = None,
        options: dict[str, Any] | None = None,
    ) -> int:
        options = options or {}
        if options.get("expected_last_revision") is not None:
            raise unsupported("expected_last_revision")
        if message_id := options.get("message_id"):
            first = self._message_ids.setdefault((topic, message_id), self._revision + 1)
            if first <= self._revision:
                return first
        self._revision += 1
        data = (payload, content_type, headers, options.get("schema_version"))
        self.events.append(make_event(self._revision, topic, key, data))
        return self._revision

    def _publish_later(self, *args: Any) -> int:
        """The event never becomes due, so it is only among the effects."""
        return len(self.effects) + 1

    def _submit(self, *args: Any) -> list[Any]:
        job_id, is_new = self.jobs.submit(self._revision + 1, *args)
        if is_new:
            self._revision = job_id
        return [job_id, is_new]


def make_event(revision: int, topic: str, key: str | None, data: tuple[Any, ...]) -> Event:
    """Return an event without trace metadata."""
    size_bytes = sum(len(each) for each in data if isinstance(each, bytes))
    return Event(
        revision, topic, key, data, actor=None, correlation_id=None, causation_id=None, hops=0,
        traceparent=None, wall_ms=now_ms(), log_index=revision, ordinal=0, size_bytes=size_bytes,
    )  # fmt: skip


def _validate(effect: Effect) -> None:
    """Make the checks that need no state, which the outbox has, and raise a node's errors."""
    has_topic = effect.name not in ("put", "delete", "increment")
    if has_topic:
        topic = str(effect.arguments[1 if effect.name == "job.submit" else 0])
        if is_reserved(topic):
            raise Rejected("reserved_topic", f'"{topic}" is reserved for system events')
    try:
        rows.encode(effect)
    except Malformed as error:
        raise Rejected(error.code, error.detail) from None
    except LimitExceeded as error:
        is_event_key = has_topic and error.limit == "key_bytes"
        raise Rejected(Malformed.kind if is_event_key else error.code, str(error)) from None
