"""Bound the requests that run in a task: each uses its client's share of the threads, and a read
ends when no caller waits for it."""

from collections.abc import Awaitable, Callable
from typing import Final
from weakref import WeakValueDictionary

import trio

from cluster.core.server.caller import Caller, Callers
from cluster.core.system.blocking import separate_threads
from tremula.errors import Closed
from tremula.requests import Request

REQUEST_THREADS_MAX: Final = 8  # for the requests of all clients of a node; more requests wait
PRINCIPAL_THREADS_MAX: Final = 6  # of those, for one token or certificate
CONNECTION_THREADS_MAX: Final = 4  # of those, for one connection


class RequestTasks:
    """Runs the searches, queries and actions of all clients."""

    def __init__(self, callers: Callers) -> None:
        self._callers = callers
        self._threads = trio.CapacityLimiter(REQUEST_THREADS_MAX)
        self._shares: WeakValueDictionary[Caller | str, trio.CapacityLimiter]
        self._shares = WeakValueDictionary()

    async def serve(
        self, caller: Caller, request_id: int, row: Request, run: Callable[[], Awaitable[object]]
    ) -> None:
        """Respond with the result or the error of `run`."""
        limiters = (
            self._shares.setdefault(caller, trio.CapacityLimiter(CONNECTION_THREADS_MAX)),
            self._shares.setdefault(caller.principal, trio.CapacityLimiter(PRINCIPAL_THREADS_MAX)),
            self._threads,
        )
        scope = caller.while_pending(request_id) if row.is_cancellable else trio.CancelScope()
        result: object = Closed()
        try:
            if not scope.cancel_called:
                with scope, separate_threads(*limiters):
                    result = await caller.encode_in_steps(request_id, await run())
        except Exception as error:
            result = self._callers.contain_fault(row.name, error)
        caller.respond(request_id, result)
        self._callers.flush()
