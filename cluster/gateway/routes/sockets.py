"""Several subscriptions on one WebSocket, for long-lived pages.

    {"subscribe": {"id": 1, "pattern": "orders.>", "after": 7}}      {"unsubscribe": 1}
    {"id": 1, "event": {...}}   {"id": 1, "bookmark": 9}   {"id": 1, "error": {...}}

The client chooses `id`. A subscription gets the same messages as a stream. Its first one is a
bookmark once a node has confirmed it, or else an error.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, closing, suppress
from typing import Any, Final

from starlette.status import WS_1011_INTERNAL_ERROR
from starlette.websockets import WebSocket, WebSocketDisconnect

from cluster.gateway.backend.callers import SUBPROTOCOL, GatewayCaller
from cluster.gateway.backend.service import Service
from cluster.gateway.backend.subscriptions import Selection
from cluster.gateway.protocol.bodies import dumps, loads
from cluster.gateway.routes.streams import error_fields, messages, wait_confirmed
from tremula.errors import Malformed, TremulaError

SUBSCRIPTIONS_MAX: Final = 32
_FIELDS: Final = ("id", "pattern", "key", "after")


class Socket:
    """One connection."""

    def __init__(self, websocket: WebSocket, service: Service, caller: GatewayCaller) -> None:
        self._websocket = websocket
        self._service = service
        self._caller = caller
        self._subscriptions: dict[int, asyncio.Task[None]] = {}

    async def serve(self) -> None:
        """Handle messages until the client disconnects."""
        is_offered = SUBPROTOCOL in self._websocket.scope["subprotocols"]
        await self._websocket.accept(SUBPROTOCOL if is_offered else None)  # never the token
        try:
            while (message := await self._websocket.receive())["type"] == "websocket.receive":
                await self._handle(message.get("text"))
                await asyncio.sleep(0)  # one read may hold thousands of messages
        finally:
            for task in [*self._subscriptions.values()]:
                task.cancel()

    async def _handle(self, text: str | None) -> None:
        subscription_id: Any = None
        try:
            if text is None:
                raise Malformed("expected JSON in a text message, got a binary message")
            message = loads(text)
            if not isinstance(message, dict) or len(message) != 1:
                raise Malformed('a message must be {"subscribe": {...}} or {"unsubscribe": ID}')
            ((verb, given),) = message.items()
            subscription_id = given.get("id") if isinstance(given, dict) else given
            if verb == "subscribe" and isinstance(given, dict):
                self._subscribe(given)
            elif verb == "unsubscribe" and type(given) is int:
                if task := self._subscriptions.pop(given, None):
                    task.cancel()
            else:
                raise Malformed(f'expected "subscribe" or "unsubscribe", got "{verb}"')
        except TremulaError as error:
            await self._send(subscription_id, "error", dumps(error_fields(error)))

    def _subscribe(self, given: dict[str, Any]) -> None:
        subscription_id, after = given.get("id"), given.get("after")
        if type(subscription_id) is not int or subscription_id in self._subscriptions:
            raise Malformed("id must be an integer that no other subscription uses")
        if given.keys() - {*_FIELDS} or len(self._subscriptions) >= SUBSCRIPTIONS_MAX:
            raise Malformed(f"at most {SUBSCRIPTIONS_MAX} subscriptions, with {', '.join(_FIELDS)}")
        if after is not None and type(after) is not int:
            raise Malformed("after must be an integer")
        pattern, key = given.get("pattern", ">"), given.get("key")
        if not isinstance(pattern, str) or not isinstance(key, str | None):
            raise Malformed("pattern and key must be strings")
        following = self._follow(subscription_id, Selection(pattern, key), after)
        task = self._subscriptions[subscription_id] = asyncio.create_task(following)
        task.add_done_callback(lambda task: self._forget(subscription_id, task))

    async def _follow(self, subscription_id: int, selection: Selection, after: int | None) -> None:
        try:
            events = self._service.subscribe(self._websocket, self._caller, selection, after)
            with closing(events):
                await wait_confirmed(events, self._service)
                async with aclosing(messages(events, self._service)) as batches:
                    async for batch in batches:
                        for kind, _, content in batch:
                            if content:
                                await self._send(subscription_id, kind, content)
        except Exception as error:
            self._service.report_fault(self._websocket.scope, error)
            await self._websocket.close(WS_1011_INTERNAL_ERROR)

    def _forget(self, subscription_id: int, task: asyncio.Task[None]) -> None:
        """Free the id of a finished subscription, so that the client can reuse it after
        `compacted`."""
        if self._subscriptions.get(subscription_id) is task:
            del self._subscriptions[subscription_id]

    async def _send(self, subscription_id: Any, kind: str, content: bytes) -> None:
        """Send a message whose content is JSON already."""
        is_valid = type(subscription_id) is int  # an error repeats whatever the client has sent
        encoded_id = subscription_id if is_valid else dumps(subscription_id).decode()
        text = f'{{"id":{encoded_id},"{kind}":{content.decode()}}}'
        with suppress(WebSocketDisconnect, RuntimeError):  # closed meanwhile: `serve` ends too
            await self._websocket.send_text(text)
