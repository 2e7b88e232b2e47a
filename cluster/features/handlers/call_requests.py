"""The client port's part of calls: default topics, and waits for outcomes.

A *call* sends an event to one hook, and returns that hook's result (calls.py). Applying `hook.call`
yields only `[call_id]`, which means that the call is pending. `CallWaiters.hold` delays that
response briefly, in case the outcome `[call_id, status, payload, content_type]` follows. If it does
not, the client polls with `call.wait`.
"""

from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final

import apsw
import trio

from cluster.core.access.rules import Grants
from cluster.core.server import Server
from cluster.core.server.caller import Caller
from cluster.core.server.request_reply import LEADERLESS_MS, WAIT_MS
from cluster.features.handlers.calls import EndedCalls
from hooks.replicated import callable_hooks
from pubsub.group_state import call_table
from tremula.errors import NoLeader
from tremula.events.topics import validate_topic
from tremula.runtime.tasks.callback_result import Done
from tremula.values.rejection import Rejection

HOLD_MS: Final = 50
"""The response to a call waits this long for the outcome, which saves a second request. It is short
because the call meanwhile occupies its client's window of writes."""
_TICK_S: Final = 0.025
_OPERATOR: Final = "operator@"  # one token, which has another name on each node
_UNKNOWN: Final = Rejection("unknown_call", "the outcome of this call is no longer stored")


def resolve_topic(
    connection: apsw.Connection, name: str, args: list[Any], grants: Grants | None
) -> bool:
    """Fill in the topic of a call that names none, if its handler has exactly one.

    This happens before the request is checked, because grants and veto rules need the topic.
    """
    match args:
        # [topic, key, payload, content_type, headers, handler, timeout_ms]
        case [None, _, _, _, _, str(handler), _]:
            definition = callable_hooks.find(connection, handler, None)
            if definition is None or validate_topic(definition.pattern.text):
                return False
            args[0] = definition.pattern.text
    return True


def resolve_inner_topic(
    connection: apsw.Connection, name: str, args: list[Any], grants: Grants | None
) -> bool:
    """Like `resolve_topic`, for the call among the effects of `workflow.call`."""
    match args:
        case [_, _, _, [[_, [[inner_name, list(inner_args)]], *_]], *_]:
            return resolve_topic(connection, inner_name, inner_args, grants)
    return True


def is_own_call(owner: str | None, caller: Caller) -> bool:
    """Check whether a client is the principal that has made a call."""
    is_operator = caller.principal.startswith(_OPERATOR) and str(owner).startswith(_OPERATOR)
    return owner == caller.principal or is_operator


class CallWaiters:
    """The clients of one node that wait for the outcomes of calls. They share one task."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._node = server.node
        self._waiting: dict[int, dict[int, tuple[Caller, Done]]] = {}  # by call and ticket
        self._deadlines: list[tuple[float, int, int]] = []  # a heap of (time, call, ticket)
        self._tickets = count()

    def hold(self, caller: Caller, done: Done, result: object) -> None:
        """Delay the response to `hook.call`. This runs during apply, so it reads no state."""
        match result:
            case [int(call_id)]:
                self._add(call_id, caller, done, HOLD_MS)
            case _:
                done(result)

    def start(self, caller: Caller, request_id: int, call_id: int, timeout_ms: int | None) -> None:
        """Serve `call.wait`."""
        found = self._outcome(call_id, caller)
        if found != [call_id]:
            caller.respond(request_id, found)
            return
        limit_ms = LEADERLESS_MS if self._node.leader is None else WAIT_MS
        done = partial(self._end_wait, caller, request_id, call_id)
        self._add(call_id, caller, done, min(timeout_ms or limit_ms, limit_ms))

    def _end_wait(self, caller: Caller, request_id: int, call_id: int, found: object) -> None:
        # A node without a leader may never see the outcome, so the client has to try another one.
        is_lost = found == [call_id] and self._node.leader is None
        caller.respond(request_id, NoLeader() if is_lost else found)

    def applied(self) -> None:
        """Respond to the waiters whose calls have ended. Hot path."""
        ended = self._node.machine.states[EndedCalls]
        if not ended:
            return
        while ended:
            call_id = ended.popleft()
            for caller, done in self._waiting.pop(call_id, {}).values():
                found = self._outcome(call_id, caller)
                # Report a missing outcome as pending: an error would say that the call had no
                # effect.
                done([call_id] if found is _UNKNOWN else found)
        self._server.callers.flush()

    def _outcome(self, call_id: int, caller: Caller) -> object:
        machine = self._node.machine
        found = call_table.find(machine.connection, call_id)
        if found is None:
            return [call_id] if call_id > machine.revision else _UNKNOWN
        owner, outcome = found
        return outcome if is_own_call(owner, caller) else _UNKNOWN

    def _add(self, call_id: int, caller: Caller, done: Done, timeout_ms: int) -> None:
        if not self._deadlines:
            self._server.start_task(self._end_overdue)
        ticket = next(self._tickets)
        self._waiting.setdefault(call_id, {})[ticket] = caller, done
        heappush(self._deadlines, (trio.current_time() + timeout_ms / 1000, call_id, ticket))

    async def _end_overdue(self) -> None:
        while self._deadlines:
            await trio.sleep(_TICK_S)
            now = trio.current_time()
            while self._deadlines and self._deadlines[0][0] <= now:
                _, call_id, ticket = heappop(self._deadlines)
                waiters = self._waiting.get(call_id, {})
                if ticket in waiters:
                    _, done = waiters.pop(ticket)
                    if not waiters:
                        del self._waiting[call_id]
                    done([call_id])
            self._server.callers.flush()
