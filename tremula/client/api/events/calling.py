"""Client methods that call hooks, and list their timers."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from typing import Any, Final, Unpack

from tremula.client.api import effects
from tremula.client.api.events.call_types import CallOptions
from tremula.client.api.events.request_reply import REPLY_MARGIN_MS
from tremula.client.api.requesting import (
    FIRST_POLL_MS_MIN,
    Requesting,
    TimeoutOptions,
    in_ms,
    raises_malformed,
    wait_for,
)
from tremula.client.api.results import Timer, TimerPage
from tremula.errors import ConnectionLost, DefiniteError, Malformed
from tremula.events import calls
from tremula.protocol import LINEARIZABLE
from tremula.runtime.api.exceptions import Decline
from tremula.runtime.tasks import causes
from tremula.values import zoned_json

_OPTIONS: Final = CallOptions.__optional_keys__


class Calling(Requesting):
    """The client's methods for calls and timers."""

    @abstractmethod
    def _with_key(self, key: str, context: bytes) -> Calling: ...

    async def call(
        self, hook: Callable[..., Any] | str, payload: object = None, **options: Unpack[CallOptions]
    ) -> Any:
        """Call a hook, given as its function or as its handler's name, and return its result.

        The result commits together with the hook's writes, and has the type of the function's
        annotation. `Decline`, `CallFailed` and `CallExpired` mean that nothing was changed. After
        `OutcomeUnknown`, repeat the call with the same `idempotency_key`.
        """
        if isinstance(hook, str):
            body, content_type = await self._call_raw(hook, payload, **options)
            return body if content_type is None else zoned_json.loads(body)
        from tremula.runtime.calls.hook_results import decode_result, target_of  # slow to import

        handler, topic, hint = raises_malformed(target_of)(hook, options.get("topic"))
        options["topic"] = topic
        body, content_type = await self._call_raw(handler, payload, **options)
        return body if content_type is None else decode_result(body, hint)

    async def _call_raw(
        self, handler: str, payload: object, **options: Unpack[CallOptions]
    ) -> tuple[bytes, str | None]:
        """Like `call`, but return the result as it is stored, with its content type."""
        if unknown := options.keys() - _OPTIONS:
            raise Malformed(f"a call has no option {', '.join(sorted(unknown))}")
        given = in_ms("timeout", options.get("timeout"), options.get("timeout_ms"))
        timeout_ms = int(self.dispatcher.options.timeout_ms if given is None else given)
        event = effects.publish(
            "",
            payload,
            key=options.get("key"),
            content_type=options.get("content_type"),
            headers=options.get("headers"),
        )
        args = [options.get("topic"), *event.arguments[1:], handler, timeout_ms]
        key = options.get("idempotency_key")
        if key is None and causes.CURRENT.get() is not None:
            from tremula.values.typed_json.changes import warn_once  # slow to import

            warn_once(
                "a hook or a job makes a call without an idempotency_key. The call commits"
                " separately, and again with each retry or conflict: derive a key from"
                " context.event_id"
            )
        sender = self if key is None else self._with_key(key, b"")
        send_ms = max(timeout_ms, FIRST_POLL_MS_MIN)
        outcome = await sender.request(calls.CALL, args, timeout_ms=send_ms)
        if not _has_ended(outcome):
            wait = TimeoutOptions(timeout_ms=timeout_ms + REPLY_MARGIN_MS)
            try:
                outcome = await wait_for(self, "call.wait", outcome, _has_ended, wait)
            except DefiniteError as error:  # only for the wait: the call itself is committed
                raise ConnectionLost(error.message()) from error
        return _result_of(*outcome[1:4])

    async def timers(
        self,
        handler: str,
        *,
        key: str | None = None,
        after: int | None = None,
        limit: int | None = None,
        level: str = LINEARIZABLE,
        **wait: Unpack[TimeoutOptions],
    ) -> TimerPage:
        """Return one page of a handler's timers, or of those of one key, in ID order."""
        rows, more = await self.request("timers.list", [handler, key, after, limit, level], **wait)
        return TimerPage([Timer._make(map(row.get, Timer._fields)) for row in rows], more)


def _has_ended(outcome: list[Any]) -> bool:
    return len(outcome) > 1


def _result_of(status: str, body: bytes, content_type: str | None) -> tuple[bytes, str | None]:
    if status == calls.RETURNED:
        return body, content_type
    if status == calls.DECLINED:
        raise Decline(*zoned_json.loads(body))
    error = calls.CallExpired if status == calls.EXPIRED else calls.CallFailed
    raise error(status, body.decode(errors="replace"))
