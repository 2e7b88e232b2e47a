"""Several subscriptions on one WebSocket, for long-lived pages.

    {"subscribe": {"id": 1, "pattern": "orders.>", "after": 7}}      {"unsubscribe": 1}
    {"id": 1, "event": {...}}   {"id": 1, "bookmark": 9}   {"id": 1, "error": {...}}

The client chooses `id`. A subscription gets the same messages as a stream. Its first one is a
bookmark once a node has confirmed it, or else an error.

A WebSocket with a ticket holds a viewer's slot, so it is closed when its ticket is no longer valid.
"""

import asyncio
from contextlib import AbstractContextManager, aclosing, closing, nullcontext, suppress
from typing import Any, Final

from starlette.status import WS_1008_POLICY_VIOLATION, WS_1011_INTERNAL_ERROR
from starlette.websockets import WebSocket, WebSocketDisconnect

from cluster.gateway.backend.callers import SUBPROTOCOL, GatewayCaller, ticket_of
from cluster.gateway.backend.service import Service, address_of
from cluster.gateway.backend.subscriptions import Selection, Wakeup
from cluster.gateway.protocol.bodies import dumps, loads
from cluster.gateway.routes.streams import error_fields, messages, wait_confirmed
from tremula.errors import Malformed, Overloaded, TremulaError, Unauthorized

SUBSCRIPTIONS_MAX: Final = 32
TICKET_CHECK_INTERVAL_S: Final = 30.0
"""How often the ticket of a WebSocket without subscriptions is checked."""
_FIELDS: Final = ("id", "pattern", "key", "after")
_TICKET_REFUSED: Final = "the ticket has expired or was revoked"


class Socket:
    """One connection."""

    def __init__(self, websocket: WebSocket, service: Service, caller: GatewayCaller) -> None:
        self._websocket = websocket
        self._service = service
        self._caller = caller
        self._subscriptions: dict[int, asyncio.Task[None]] = {}
        self._ticket = ticket_of(websocket)
        self._check_due = Wakeup()  # of the ticket

    async def serve(self) -> None:
        """Handle messages until the client disconnects."""
        is_offered = SUBPROTOCOL in self._websocket.scope["subprotocols"]
        await self._websocket.accept(SUBPROTOCOL if is_offered else None)  # never the token
        ticket = self._ticket
        checks = [asyncio.create_task(self._close_when_refused(ticket))] if ticket else []
        try:
            while (message := await self._websocket.receive())["type"] == "websocket.receive":
                await self._handle(message.get("text"))
                await asyncio.sleep(0)  # one read may hold thousands of messages
        finally:
            for task in [*checks, *self._subscriptions.values()]:
                task.cancel()

    async def _close_when_refused(self, ticket: str) -> None:
        """Check the ticket while there is no subscription, for which the node would check it."""
        loop = asyncio.get_running_loop()
        while True:
            timer = loop.call_later(TICKET_CHECK_INTERVAL_S, self._check_due.set)
            try:
                await self._check_due.wait()
            finally:
                timer.cancel()
            if not self._subscriptions and await self._is_refused(ticket):
                with suppress(WebSocketDisconnect, RuntimeError):  # closed meanwhile
                    await self._websocket.close(WS_1008_POLICY_VIOLATION, _TICKET_REFUSED)
                return

    async def _is_refused(self, ticket: str) -> bool:
        try:
            async with self._service.callers.caller(ticket, is_viewer=True) as caller:
                await caller.check("ping")
        except TremulaError as error:
            return isinstance(error, Unauthorized)
        return False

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
            with self._acquire_slot():
                await self._send_messages(subscription_id, selection, after)
        except Overloaded as error:
            await self._send(subscription_id, "error", dumps(error_fields(error)))
        except Exception as error:
            self._service.report_fault(self._websocket.scope, error)
            await self._websocket.close(WS_1011_INTERNAL_ERROR)

    def _acquire_slot(self) -> AbstractContextManager[None]:
        if self._ticket is None:  # the node limits the subscriptions of a token's connection
            return nullcontext()
        address = address_of(self._websocket)
        return self._service.rate_limiter.subscription_slot(address, self._ticket)

    async def _send_messages(
        self, subscription_id: int, selection: Selection, after: int | None
    ) -> None:
        events = self._service.subscribe(self._websocket, self._caller, selection, after)
        with closing(events):
            await wait_confirmed(events, self._service)
            async with aclosing(messages(events, self._service)) as batches:
                async for batch in batches:
                    for kind, _, content in batch:
                        if content:
                            await self._send(subscription_id, kind, content)

    def _forget(self, subscription_id: int, task: asyncio.Task[None]) -> None:
        """Free the id of a finished subscription, so that the client can reuse it after
        `compacted`."""
        if self._subscriptions.get(subscription_id) is task:
            del self._subscriptions[subscription_id]
            self._check_due.set()

    async def _send(self, subscription_id: Any, kind: str, content: bytes) -> None:
        """Send a message whose content is JSON already."""
        is_valid = type(subscription_id) is int  # an error repeats whatever the client has sent
        encoded_id = subscription_id if is_valid else dumps(subscription_id).decode()
        text = f'{{"id":{encoded_id},"{kind}":{content.decode()}}}'
        with suppress(WebSocketDisconnect, RuntimeError):  # closed meanwhile: `serve` ends too
            await self._websocket.send_text(text)
