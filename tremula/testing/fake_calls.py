"""The calls of a `FakeCluster`, and their idempotency keys.

A call is a `client.call`: an event for one hook, whose sender waits for the result. Its outcome is
(call id, status, body, content type). A repeated idempotency key gets the first call, unless that
has failed or expired.
"""

from typing import Any, Final, NamedTuple

from tremula.errors import Malformed, Rejected
from tremula.events import calls
from tremula.events.addressing import CALLED
from tremula.limits.events import REPLY_MS_MAX
from tremula.limits.keys import IDEMPOTENCY_KEY_BYTES_MAX
from tremula.testing.fake_log import FakeLog
from tremula.testing.fake_topics import group_name

_IDEMPOTENCY_WINDOW_MS: Final = 86_400_000  # a node's default
_EXPIRED_TEXT: Final = b"the hook had no result in time; the call has changed nothing"


class HookCallArguments(NamedTuple):
    """The arguments of `hook.call`."""

    topic: str | None
    key: str | None
    payload: bytes
    content_type: str | None
    headers: dict[str, str] | None
    handler: str
    timeout_ms: int


class _FirstUse(NamedTuple):
    call_id: int
    call: HookCallArguments  # with its topic, and a timeout of 0


class FakeCalls:
    """A call has either a deadline or an outcome. Its id is the revision of its event."""

    def __init__(self, log: FakeLog) -> None:
        self.deadlines_ms: dict[int, int] = log.new_table()
        self.outcomes: dict[int, tuple[int, str, bytes, str | None]] = log.new_table()
        self._ended_ms: dict[int, int] = log.new_table()
        self._keyed_calls: set[int] = set()
        self._log = log
        self._keys: dict[str, _FirstUse] = {}

    def start(self, call: HookCallArguments, idempotency_key: str | None) -> int:
        """Return the id of a new call."""
        if not 1 <= call.timeout_ms <= REPLY_MS_MAX:
            raise Rejected("malformed", f"call: the timeout must be from 1 to {REPLY_MS_MAX} ms")
        content = (call.payload, call.content_type, call.headers)
        data: Any = (group_name(call.handler), call.topic, content, call.timeout_ms)
        call_id = self._log.append(CALLED, call.key, data)
        self.deadlines_ms[call_id] = self._log.elapsed_ms + call.timeout_ms
        if idempotency_key is not None:
            self._keyed_calls.add(call_id)
            self._keys[idempotency_key] = _FirstUse(call_id, call._replace(timeout_ms=0))
        return call_id

    def finish(
        self, call_id: int, status: str, body: bytes, content_type: str | None = None
    ) -> None:
        """End a call, unless it has ended."""
        if self.deadlines_ms.pop(call_id, None) is not None:
            self.outcomes[call_id] = (call_id, status, body, content_type)
            self._ended_ms[call_id] = self._log.elapsed_ms

    def due_times(self) -> list[int]:
        return list(self.deadlines_ms.values())

    def apply_due(self) -> None:
        for call_id, deadline_ms in list(self.deadlines_ms.items()):
            if deadline_ms <= self._log.elapsed_ms:
                has_key = call_id in self._keyed_calls
                text = calls.EXPIRED_WITH_KEY_TEXT if has_key else _EXPIRED_TEXT
                self.finish(call_id, calls.EXPIRED, text)

    def recall(self, key: str, call: HookCallArguments) -> int | None:
        """Return the id of the call that this one repeats, if any."""
        if not 0 < len(key.encode()) <= IDEMPOTENCY_KEY_BYTES_MAX:
            raise Malformed(f"an idempotency key has 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes")
        first = self._keys.get(key)
        if first is None:
            return None
        ended_ms = self._ended_ms.get(first.call_id)
        if ended_ms is not None and ended_ms + _IDEMPOTENCY_WINDOW_MS <= self._log.elapsed_ms:
            return None
        outcome = self.outcomes.get(first.call_id)
        if outcome and outcome[1] not in (calls.RETURNED, calls.DECLINED):
            return None
        if call._replace(topic=call.topic or first.call.topic, timeout_ms=0) != first.call:
            detail = "this idempotency key was used for a different request"
            raise Rejected("idempotency_key_reused", detail)
        return first.call_id
