"""Events over a WebSocket: several subscriptions on one connection, for pages that live long.

    {"subscribe": {"id": 1, "pattern": "orders.>", "after": 7}}      {"unsubscribe": 1}
    {"id": 1, "event": {...}}   {"id": 1, "bookmark": 9}   {"id": 1, "error": {...}}

`id` is the page's own. What a subscription is told is what a stream tells.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, Final

from starlette.status import WS_1011_INTERNAL_ERROR
from starlette.websockets import WebSocket, WebSocketDisconnect

from cluster.errors import Malformed, TremulaError
from cluster.gateway.bodies import dumps, loads
from cluster.gateway.callers import SUBPROTOCOL, Caller
from cluster.gateway.service import Service
from cluster.gateway.streams import facts_of, messages, subscribe

SUBSCRIPTIONS_MAX: Final = 32
_FIELDS: Final = ("id", "pattern", "after")


class Socket:
    """One connection."""

    def __init__(self, websocket: WebSocket, service: Service, caller: Caller) -> None:
        self._websocket = websocket
        self._service = service
        self._client = caller.client
        self._following: dict[int, asyncio.Task[None]] = {}

    async def serve(self) -> None:
        """Until the page goes."""
        is_offered = SUBPROTOCOL in self._websocket.scope["subprotocols"]
        await self._websocket.accept(SUBPROTOCOL if is_offered else None)  # never the token
        try:
            while (message := await self._websocket.receive())["type"] == "websocket.receive":
                await self._take(message.get("text"))
                await asyncio.sleep(0)  # one read may hold thousands of messages
        finally:
            for task in [*self._following.values()]:
                task.cancel()

    async def _take(self, text: str | None) -> None:
        identity: Any = None
        try:
            if text is None:
                raise Malformed("expected JSON in a text message, got a binary message")
            message = loads(text)
            if not isinstance(message, dict) or len(message) != 1:
                raise Malformed('a message is {"subscribe": {...}} or {"unsubscribe": ID}')
            ((verb, given),) = message.items()
            identity = given.get("id") if isinstance(given, dict) else given
            if verb == "subscribe" and isinstance(given, dict):
                self._subscribe(given)
            elif verb == "unsubscribe" and type(given) is int:
                if task := self._following.pop(given, None):
                    task.cancel()
            else:
                raise Malformed(f'there are "subscribe" and "unsubscribe", not "{verb}"')
        except TremulaError as error:
            await self._tell(identity, "error", facts_of(error))

    def _subscribe(self, given: dict[str, Any]) -> None:
        identity, after = given.get("id"), given.get("after")
        if type(identity) is not int or identity in self._following:
            raise Malformed("id: a number that no other subscription here has")
        if given.keys() - {*_FIELDS} or len(self._following) >= SUBSCRIPTIONS_MAX:
            raise Malformed(f"at most {SUBSCRIPTIONS_MAX} subscriptions, with {', '.join(_FIELDS)}")
        if after is not None and type(after) is not int:
            raise Malformed("after: a revision is a number")
        pattern = given.get("pattern", ">")
        if not isinstance(pattern, str):
            raise Malformed("pattern must be a string")

        async def follow() -> None:
            events = subscribe(self._client, pattern, after)
            try:
                async for kind, revision, content in messages(events, self._service.closing):
                    if kind in ("event", "error") or revision is not None:
                        await self._tell(identity, kind, revision if content is None else content)
            except Exception as error:
                self._service.report_fault(self._websocket.scope, error)
                await self._websocket.close(WS_1011_INTERNAL_ERROR)

        task = self._following[identity] = asyncio.create_task(follow())
        task.add_done_callback(lambda task: self._over(identity, task))

    def _over(self, identity: int, task: asyncio.Task[None]) -> None:
        """The number is free: after `compacted` a page begins anew."""
        if self._following.get(identity) is task:
            del self._following[identity]

    async def _tell(self, identity: Any, kind: str, content: object) -> None:
        text = dumps({"id": identity, kind: content}).decode()
        with suppress(WebSocketDisconnect, RuntimeError):  # closed meanwhile: `serve` ends too
            await self._websocket.send_text(text)
