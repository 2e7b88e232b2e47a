"""The published events of a `FakeCluster`: plain and delayed ones, timers, and requests.

A timer is a named delayed event that a hook sets for itself. A request is an event from `emit`,
which accepts one reply until it expires. When the test advances the clock, `due_times` says where
to stop, and `apply_due` fires or expires what is due.
"""

import logging
from itertools import count
from typing import Any, NamedTuple

from tremula.client.api.results import Timer
from tremula.errors import Rejected
from tremula.events import sources
from tremula.events.addressing import TIMER_FIRED
from tremula.events.calls import MISSED_CANCEL
from tremula.limits.events import (
    DELAY_MS_MAX,
    MESSAGE_ID_WINDOW_MS,
    NAME_BYTES_MAX,
    REPLY_KEPT_MS,
    REPLY_MS_MAX,
)
from tremula.protocol import REPLY_UNTIL
from tremula.testing.fake_log import FakeLog, WriteCause, first_page, unsupported

Headers = dict[str, str] | None
Options = dict[str, Any] | None


def group_name(handler: str) -> str:
    """Return the name to which a handler's calls, timers and changes are addressed."""
    return f"hook.{handler}"


class _Delayed(NamedTuple):
    due_ms: int
    topic: str
    key: str | None
    data: tuple[Any, ...]
    trace: WriteCause


class _Request(NamedTuple):
    end_ms: int  # when it is deleted
    reply: tuple[Any, ...] | None = None


class FakeTopics:
    """Most methods are requests, with the protocol's arguments and results."""

    def __init__(self, log: FakeLog) -> None:
        self._log = log
        self._delayed_ids = count(1)
        self._delayed: dict[int, _Delayed] = log.new_table()
        self._timers: dict[int, tuple[str, Timer]] = log.new_table()  # with their handlers
        self._missed: set[tuple[str, str]] = set()  # the pairs of handlers that were reported
        self._requests: dict[int, _Request] = log.new_table()
        # The first result and the end of its window, by kind, topic and id:
        self._message_ids: dict[tuple[str, str, str], tuple[int, int]] = log.new_table()

    def publish(
        self,
        topic: str,
        key: str | None,
        payload: bytes,
        content_type: str | None = None,
        headers: Headers = None,
        options: Options = None,
    ) -> int:
        data = _data(payload, content_type, headers, options)
        original = self._deduplicate("published", topic, options, self._log.revision + 1)
        return original or self._log.append(topic, key, data)

    def publish_later(
        self,
        topic: str,
        key: str | None,
        payload: bytes,
        content_type: str | None,
        headers: Headers,
        options: Options,
        delay_ms: int | None,
        at_ms: int | None = None,
    ) -> int:
        wait_ms = (delay_ms or 0) if at_ms is None else self._log.delay_until(at_ms)
        if (delay_ms is None) == (at_ms is None) or not 0 <= wait_ms <= DELAY_MS_MAX:
            expected = f"either a delay or a time, at most {DELAY_MS_MAX} ms from now"
            raise Rejected("malformed", f"publish_later: expected {expected}")
        data = _data(payload, content_type, headers, options)
        delayed_id = next(self._delayed_ids)
        if original := self._deduplicate("delayed", topic, options, delayed_id):
            return original
        trace = self._log.trace.after(wait_ms)
        due_ms = self._log.elapsed_ms + wait_ms
        self._delayed[delayed_id] = _Delayed(due_ms, topic, key, data, trace)
        return delayed_id

    def cancel_delayed(self, delayed_id: int) -> bool:
        pending = self._delayed.pop(delayed_id, None)
        timer = self._timers.pop(delayed_id, None)  # which may have fired
        return bool(pending or timer)

    def set_timer(self, topic: str, key: str | None, *arguments: Any) -> None:
        delay_ms, name = arguments[-2:]
        self._delete_timer(key, name)
        timer_id = self.publish_later(topic, key, *arguments[:-1])
        timer = Timer(timer_id, key, name, topic, self._log.wall_ms() + delay_ms, revision=None)
        self._timers[timer_id] = (self._committing_handler(), timer)

    def cancel_timer(self, key: str | None, name: str) -> None:
        if self._delete_timer(key, name):
            return
        handler = self._committing_handler()
        for other, timer in self._timers.values():
            if (timer.key, timer.name) == (key, name) and (handler, other) not in self._missed:
                self._missed.add((handler, other))
                text = MISSED_CANCEL.format(name=name, other=other)
                logging.getLogger("tremula.testing").warning('the hook "%s": %s', handler, text)

    def _delete_timer(self, key: str | None, name: str) -> bool:
        if key == "" or not 0 < len(name.encode()) <= NAME_BYTES_MAX:
            expected = f"a name of 1 to {NAME_BYTES_MAX} bytes, and a key that is not empty"
            raise Rejected("malformed", f"a timer needs {expected}")
        for timer in self._timers_of(self._committing_handler()):
            if (timer.key, timer.name) == (key, name):
                return self.cancel_delayed(timer.id)
        return False

    def move_timers(self, old_handler: str, new_handler: str) -> None:
        for timer in self._timers_of(old_handler):
            self._timers[timer.id] = (new_handler, timer)

    def fired_timer(self, revision: int) -> int | None:
        """Return the id of the timer that an event delivers, unless it is no longer current."""
        found = (each.id for _, each in self._timers.values() if each.revision == revision)
        return next(found, None)

    def list_timers(
        self, handler: str, key: str | None, after: int | None, limit: int | None, level: object
    ) -> tuple[list[Any], bool]:
        timers = [each for each in self._timers_of(handler) if key in (None, each.key)]
        return first_page([each._asdict() for each in timers if each.id > (after or 0)], limit)

    def emit(
        self,
        topic: str,
        key: str | None,
        payload: bytes,
        content_type: str | None,
        headers: Headers,
        options: Options,
        timeout_ms: int,
    ) -> int:
        if timeout_ms > REPLY_MS_MAX:
            raise Rejected("malformed", f"emit: the reply timeout is at most {REPLY_MS_MAX} ms")
        headers = {**(headers or {}), REPLY_UNTIL: str(self._log.wall_ms() + timeout_ms)}
        newest = self._log.revision
        revision = self.publish(topic, key, payload, content_type, headers, options)
        if revision > newest:
            self._requests[revision] = _Request(self._log.elapsed_ms + timeout_ms)
        return revision

    def respond(
        self, request_id: int, payload: bytes, content_type: str | None, headers: Headers
    ) -> bool:
        request = self._requests.get(request_id)
        if request is None or request.reply is not None:
            return False
        reply = (payload, content_type, headers, None, self._log.wall_ms())
        self._requests[request_id] = _Request(request.end_ms + REPLY_KEPT_MS, reply)
        return True

    def find_reply(self, request_id: int) -> tuple[Any, ...] | None:
        """Return None if a reply may still arrive, and an empty tuple if none will."""
        return self._requests[request_id].reply if request_id in self._requests else ()

    def forget_reply(self, request_id: int, later: bool = False) -> None:
        request = self._requests.pop(request_id, None)
        if request and later:
            end_ms = min(request.end_ms, self._log.elapsed_ms + REPLY_KEPT_MS)
            self._requests[request_id] = request._replace(end_ms=end_ms)

    def due_times(self) -> list[int]:
        ends = [each.end_ms for each in self._requests.values()]
        return ends + [each.due_ms for each in self._delayed.values()]

    def apply_due(self) -> None:
        for request_id, request in list(self._requests.items()):
            if request.end_ms <= self._log.elapsed_ms:
                del self._requests[request_id]
        for delayed_id, delayed in list(self._delayed.items()):
            if delayed.due_ms <= self._log.elapsed_ms:
                self._fire(delayed_id)

    def _fire(self, delayed_id: int) -> None:
        _, topic, key, data, trace = self._delayed.pop(delayed_id)
        if delayed_id not in self._timers:
            self._log.append(topic, key, data, trace)
            return
        handler, timer = self._timers[delayed_id]
        carried = (group_name(handler), topic, data, timer.name)
        revision = self._log.append(TIMER_FIRED, key, carried, trace)
        self._timers[delayed_id] = (handler, timer._replace(revision=revision))

    def _timers_of(self, handler: str) -> list[Timer]:
        return [timer for owner, timer in self._timers.values() if owner == handler]

    def _committing_handler(self) -> str:
        source = self._log.trace.source or ""
        if not source.startswith(sources.HOOK):
            raise Rejected("malformed", "only a hook can set and cancel timers")
        return sources.name_in(source)

    def _deduplicate(self, kind: str, topic: str, options: Options, result: int) -> int | None:
        """Return the result of the first request with this message id, or remember `result`."""
        message_id = (options or {}).get("message_id")
        if message_id is None:
            return None
        now_ms = self._log.elapsed_ms
        first, end_ms = self._message_ids.get((kind, topic, message_id), (0, 0))
        if now_ms < end_ms:
            return first
        self._message_ids[kind, topic, message_id] = (result, now_ms + MESSAGE_ID_WINDOW_MS)
        return None


def _data(
    payload: bytes, content_type: str | None, headers: Headers, options: Options
) -> tuple[Any, ...]:
    options = options or {}
    if options.get("expected_last_revision") is not None:
        raise unsupported("expected_last_revision")
    return payload, content_type, headers, options.get("schema_version")
