"""Request and reply, and the calls and timers of hooks.

    reply = await client.emit_and_wait("prices.get", "apples", timeout="2s")
    if reply is not None:
        print(reply.payload)

    async with client.requests("prices.*") as requests:
        async for request in requests:
            await client.respond(request, "1.20")

Only the first reply is accepted. It reaches the requester from any node, even across a leader
change or a node failure.

A call (`client.call`) differs from a request: it goes to one hook, and its result commits with that
hook's writes. The two classes named `*CallTypes` exist only for type checkers.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Unpack, overload

from tremula.client.api import effects
from tremula.client.api.events.publishing import trace_of, with_defaults
from tremula.client.api.requesting import (
    FIRST_POLL_MS_MIN,
    Requesting,
    TimeoutOptions,
    in_ms,
    raises_malformed,
    wait_for,
)
from tremula.client.api.results import Event, Reply, Timer, TimerPage
from tremula.effects import Effects, WithEffects
from tremula.errors import ConnectionLost, DefiniteError, Malformed, Rejected, partly_applied_if
from tremula.limits.events import REPLY_MS_MAX
from tremula.protocol import CALL, LINEARIZABLE
from tremula.runtime.tasks import causes, tracing
from tremula.values import hazards
from tremula.values.traceparent import normalized
from tremula.values.units import Duration, as_duration

REPLY_MARGIN_MS: Final = 10_000
"""How long after the deadline a requester keeps polling, since the cluster may have no leader.

Replies are kept for longer, so one that is missing by then was never accepted.
"""


class RequestOptions(TimeoutOptions, total=False):
    """Options of a request, as for `publish`, in addition to `TimeoutOptions`."""

    key: str | None  # the event's key
    content_type: str | None  # the media type of the payload
    headers: dict[str, str] | None  # metadata for the receiver
    message_id: str | None  # an id with which the cluster detects a repeated request
    schema_version: str | None  # the version of the payload's format
    correlation_id: str | int | None  # the same for all events of one chain
    causation_id: str | int | None  # the id or revision of the cause
    traceparent: str | None  # the W3C trace context


class RequestReply(Requesting):
    """The client's methods for request and reply."""

    _trace: list[Any] | None  # the defaults of a view

    async def emit(
        self,
        topic: str,
        payload: object,
        *,
        reply_within: Duration | None = None,
        **how: Unpack[RequestOptions],
    ) -> int:
        """Publish a request, and return its ID (the event's revision) for `reply`.

        It accepts a reply for `reply_within`, such as "1h", or by default for a minute.
        """
        if unknown := how.keys() - RequestOptions.__optional_keys__:
            raise Malformed(f"a request has no option {', '.join(sorted(unknown))}")
        effect = effects.emit(
            topic,
            payload,
            reply_within=reply_within,
            key=how.get("key"),
            content_type=how.get("content_type"),
            headers=how.get("headers"),
            message_id=how.get("message_id"),
            schema_version=how.get("schema_version"),
        )
        trace = trace_of(how.get("correlation_id"), how.get("causation_id"), how.get("traceparent"))
        return int(await self.request(*effect, timeout=how.get("timeout"), trace=trace))

    async def reply(
        self, identity: int, *, keep: bool = False, **wait: Unpack[TimeoutOptions]
    ) -> Reply | None:
        """Wait for the reply to one of this caller's requests.

        The reply is then deleted in the background, or with `keep` after 15 seconds. Return None if
        it is gone, or if the request expired without a reply. Raises Timeout if one may still
        arrive.
        """
        found = await wait_for(
            self, "reply.wait", [identity], lambda answer: answer is not None, wait
        )
        if not found:
            return None
        # Not awaited: a caller that was cancelled meanwhile would lose its reply. If this message
        # is lost, the reply expires.
        self.driver.send_oneway("reply.forget", [identity, True] if keep else [identity])
        return Reply(identity, *found)

    async def emit_and_wait(
        self, topic: str, payload: object, **how: Unpack[RequestOptions]
    ) -> Reply | None:
        """Publish a request, and wait `timeout` from its commit for the first reply.

        None means that no reply was accepted in time. Repeating the call with the same `message_id`
        within 15 seconds returns the same reply.
        """
        given = in_ms("timeout", how.get("timeout"))
        timeout_ms = int(self.dispatcher.options.timeout_ms if given is None else given)
        if not 1 <= timeout_ms <= REPLY_MS_MAX:
            raise Malformed(f"timeout: a reply takes from 1 ms to 7 days, not {timeout_ms} ms")
        how["timeout"] = as_duration(timeout_ms)
        until = self.dispatcher.now() + (timeout_ms + REPLY_MARGIN_MS) / 1000
        identity = await self.emit(topic, payload, reply_within=as_duration(timeout_ms), **how)
        left_ms = max(int((until - self.dispatcher.now()) * 1000), 0)
        is_repeatable = how.get("message_id") is not None
        with partly_applied_if(True, done=[identity]):
            return await self.reply(identity, keep=is_repeatable, timeout=as_duration(left_ms))

    async def respond(
        self,
        request: int | Event,
        payload: object,
        *,
        content_type: str | None = None,
        headers: dict[str, str] | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> bool:
        """Reply to a request, given as an event or ID. Return False if it has a reply or
        expired."""
        effect = effects.respond(request, payload, content_type=content_type, headers=headers)
        traceparent = tracing.current() or normalized(getattr(request, "traceparent", None))
        trace = with_defaults(self._trace, trace_of(traceparent=traceparent))
        return bool(await self.request(*effect, trace=trace, **wait))


type Hook[P, R] = Callable[[Any, P], R] | Callable[[Any], R]


class CallOptions(TimeoutOptions, total=False):
    """Options of a call, in addition to `TimeoutOptions`."""

    key: str | None  # the calls and events of one key are handled in order
    topic: str | None  # required unless the function or the handler has exactly one
    idempotency_key: str | None  # a call that repeats it gets the first one's result or refusal
    content_type: str | None  # the media type of the payload
    headers: dict[str, str] | None  # metadata for the hook


class AsyncCallTypes:
    """The overloads of `call` for asyncio and trio, from which type checkers get its result."""

    if TYPE_CHECKING:

        @overload
        async def call(
            self, hook: str, payload: object = ..., **options: Unpack[CallOptions]
        ) -> Any: ...
        @overload
        async def call[P](
            self,
            hook: Hook[P, Effects | Awaitable[Effects | None] | None],
            payload: P = ...,
            **options: Unpack[CallOptions],
        ) -> None: ...
        @overload
        async def call[P, R](
            self,
            hook: Hook[P, WithEffects[R] | Awaitable[WithEffects[R]]],
            payload: P = ...,
            **options: Unpack[CallOptions],
        ) -> R: ...
        @overload
        async def call[P, R](
            self, hook: Hook[P, Awaitable[R]], payload: P = ..., **options: Unpack[CallOptions]
        ) -> R: ...
        @overload
        async def call[P, R](
            self, hook: Hook[P, R], payload: P = ..., **options: Unpack[CallOptions]
        ) -> R: ...
        async def call(self, *args: Any, **options: Any) -> Any: ...


class BlockingCallTypes:
    """The overloads for blocking code."""

    if TYPE_CHECKING:

        @overload
        def call(self, hook: str, payload: object = ..., **options: Unpack[CallOptions]) -> Any: ...
        @overload
        def call[P](
            self,
            hook: Hook[P, Effects | Awaitable[Effects | None] | None],
            payload: P = ...,
            **options: Unpack[CallOptions],
        ) -> None: ...
        @overload
        def call[P, R](
            self,
            hook: Hook[P, WithEffects[R] | Awaitable[WithEffects[R]]],
            payload: P = ...,
            **options: Unpack[CallOptions],
        ) -> R: ...
        @overload
        def call[P, R](
            self, hook: Hook[P, Awaitable[R]], payload: P = ..., **options: Unpack[CallOptions]
        ) -> R: ...
        @overload
        def call[P, R](
            self, hook: Hook[P, R], payload: P = ..., **options: Unpack[CallOptions]
        ) -> R: ...
        def call(self, *args: Any, **options: Any) -> Any: ...


class Calling(Requesting):
    """The client's methods for calls and timers."""

    @abstractmethod
    def _with_key(self, key: str, context: bytes) -> Calling: ...

    async def call(
        self, hook: Callable[..., Any] | str, payload: object = None, **options: Unpack[CallOptions]
    ) -> Any:
        """Call a hook, given as its function or as its handler's name, and return its result.

        The result commits together with the hook's writes, and has the type of the function's
        annotation. `Decline`, `CallFailed` and `CallExpired` mean that this request has changed
        nothing. After `OutcomeUnknown`, repeat the call with the same `idempotency_key` until it
        returns or raises `Decline`.
        """
        if isinstance(hook, str):
            from tremula.values import zoned_json

            body, content_type = await self._call_raw(hook, payload, **options)
            return body if content_type is None else zoned_json.loads(body)
        from tremula.runtime.calls.hook_results import decode_result, target_of  # slow to import

        handler, topic, hint = raises_malformed(target_of)(hook, options.get("topic"))
        options["topic"] = topic
        body, content_type = await self._call_function(hook, handler, payload, options)
        return body if content_type is None else decode_result(body, hint)

    async def _call_function(
        self, function: Callable[..., Any], handler: str, payload: object, options: CallOptions
    ) -> tuple[bytes, str | None]:
        """Like `_call_raw`, but times keep their zones if the function annotates them."""
        from tremula.jobs.options import JSON  # both are slow to import
        from tremula.runtime.calls.payloads import encode_with_zones

        zoned = None if options.get("content_type") else encode_with_zones(function, payload)
        if zoned is not None:
            as_json: CallOptions = {**options, "content_type": JSON}
            try:
                return await self._call_raw(handler, zoned, **as_json)
            except Rejected as error:  # the key's first call may have had only the offsets
                if error.reason != "idempotency_key_reused":
                    raise
        return await self._call_raw(handler, payload, **options)

    async def _call_raw(
        self, handler: str, payload: object, **options: Unpack[CallOptions]
    ) -> tuple[bytes, str | None]:
        """Like `call`, but return the result as it is stored, with its content type."""
        if unknown := options.keys() - CallOptions.__optional_keys__:
            raise Malformed(f"a call has no option {', '.join(sorted(unknown))}")
        given = in_ms("timeout", options.get("timeout"))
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
        _report_hazards(key)
        sender = self if key is None else self._with_key(key, b"")
        send_ms = max(timeout_ms, FIRST_POLL_MS_MIN)
        outcome = await sender.request(CALL, args, timeout=as_duration(send_ms))
        if not _has_ended(outcome):
            wait = TimeoutOptions(timeout=as_duration(timeout_ms + REPLY_MARGIN_MS))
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
        return TimerPage([_timer_of(row) for row in rows], more)


def _report_hazards(idempotency_key: str | None) -> None:
    """Report a call that a hook, a job or a workflow cannot make safely."""
    caller = causes.CURRENT.get()
    if caller is None:
        return
    if not caller._may_call:
        hazards.report(
            "nested_call",
            "a hook or a workflow uses client.call. The call commits separately, even if its caller"
            " conflicts, times out or is cancelled, and the caller holds a slot while it waits."
            " To change several keys together, use one transaction: pass context.store to a plain"
            " function. To notify a hook, return send(function, payload). To wait for its result,"
            " use run.call in a workflow. In a veto rule, read context.store",
        )
    if idempotency_key is None:
        hazards.report(
            "call_without_key",
            "a call without an idempotency_key commits again with each retry of its caller: derive"
            " a key from context.event_id, or in a step from current_step().idempotency_key",
        )


def _timer_of(row: dict[str, Any]) -> Timer:
    timer = Timer._make(map(row.get, Timer._fields))
    timer.state = row.get("state")
    return timer


def _has_ended(outcome: list[Any]) -> bool:
    """A pending call is [id], and one that has ended is [id, status, body, content type]."""
    return len(outcome) > 1


def _result_of(status: str, body: bytes, content_type: str | None) -> tuple[bytes, str | None]:
    from tremula.events import calls  # most programs make no call

    if status == calls.RETURNED:
        return body, content_type
    if status == calls.DECLINED:
        from tremula.runtime.api.exceptions import Decline
        from tremula.values import zoned_json

        raise Decline(*zoned_json.loads(body))
    error = calls.CallExpired if status == calls.EXPIRED else calls.CallFailed
    raise error(status, body.decode(errors="replace"))
