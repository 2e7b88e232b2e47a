"""Let a node work on jobs with the client's job loop, without a connection.

The node proposes through its local client, which also works during shutdown, so that the outcomes
of its jobs are recorded. Its requests for jobs (fetches) wait in the same queue as those of remote
workers.

The loop expects a client. `LocalRequests` takes that place, and `_serve` routes each request: it
responds to reads directly, queues a fetch, and proposes everything else to the cluster.
"""

from collections.abc import Callable, Sequence
from math import inf
from random import Random
from typing import Any, Final

import trio

from cluster.core.node.local_client import TIMEOUT_S, LocalClient
from cluster.core.node.replica import Replica
from cluster.core.server import consumption
from cluster.core.server.fetching import Fetches
from hooks.ports import Unavailable
from tremula.client.api.requesting import Requesting
from tremula.client.connection.dispatcher import Resumable
from tremula.errors import Rejected, Timeout, TremulaError
from tremula.runtime.tasks.callback_result import Done, await_callback
from tremula.values.rejection import Rejection
from tremula.values.units import Duration

FETCH: Final = "group.fetch"


class LocalRequests(Requesting):
    """Serves the requests of the job loop within the process."""

    def __init__(
        self,
        replica: Replica,
        client: LocalClient,
        fetches: Fetches,
        random: Random,
        nursery: trio.Nursery,
    ) -> None:
        self.dispatcher: Any = _NoConnection()
        self.random = random
        self.nursery = nursery
        self.consumers = {}
        self._replica = replica
        self._client = client
        self._fetches = fetches
        self._unanswered: dict[trio.Event, None] = {}  # of `request_nowait`, oldest first

    async def request(
        self,
        name: str,
        args: Sequence[Any] = (),
        *,
        timeout: Duration | None = None,
        trace: list[Any] | None = None,
        identity: tuple[int, int] | None = None,
    ) -> Any:
        """Return the result of a request, or raise its error.

        The timeout is ignored, because the local client's own is long enough. `identity` is the
        session and the sequence number by which the cluster recognizes a repeated fetch.
        """
        # Keep the order that a connection has, or a job's outcome could overtake its log.
        for answered in list(self._unanswered):
            await answered.wait()
        return await self._serve(name, args, identity)

    async def _serve(self, name: str, args: Sequence[Any], identity: tuple[int, int] | None) -> Any:
        if name == "group.describe":
            return consumption.describe_group(
                self._replica.machine.connection, self._replica.open_index, *args
            )
        if name == "job.schedule_problems":
            return {}  # Apply has logged them on this node.
        try:
            if name == "session.open":
                return await self._client.open_session()
            if name == FETCH:
                assert identity is not None, "a fetch has its own"
                result: Any = await self._fetch(list(args), identity)
            else:
                result = await self._client.submit(name, args)
        except Unavailable:
            raise Timeout(int(TIMEOUT_S * 1000)) from None
        if isinstance(result, Rejection):
            raise Rejected.of(result)
        if isinstance(result, TremulaError):
            raise result
        return result

    def request_nowait(self, name: str, args: list[Any], done: Done) -> None:
        """Start a request, and pass its result or error to `done`. Later `request`s wait for it."""
        answered = trio.Event()
        self._unanswered[answered] = None

        async def send() -> None:
            try:
                response = await self._serve(name, args, None)
            except TremulaError as error:
                response = error
            finally:
                del self._unanswered[answered]
                answered.set()
            done(response)

        self.nursery.start_soon(send)

    async def _fetch(self, args: list[Any], identity: tuple[int, int]) -> object:
        fetches, principal = self._fetches, self._client.principal

        def start(done: Callable[[object], None]) -> None:
            fetches.start(_LocalFetchCaller(principal, done), 0, args, identity, None)

        return await await_callback(start)


class _LocalFetchCaller:
    """The node as the sender of a fetch. Implements `FetchCaller`."""

    heard_at = inf

    def __init__(self, principal: str, done: Callable[[object], None]) -> None:
        self.principal = principal
        self._done = done

    def respond(self, request_id: int, result: object) -> None:
        """Pass the result of the fetch to the task that waits for it."""
        self._done(result)

    def is_pending(self, request_id: int) -> bool:
        """Report that the fetch is still wanted: there is no connection that could be lost."""
        return True


class _NoConnection:
    """Stands in for a client's dispatcher, and sends nothing.

    The job loop uses a dispatcher to close its session and to subscribe to cancellations. A node
    needs neither: the session expires, and the node sees cancelled jobs in its own state.
    """

    link = None

    def start(self, *request: object) -> None:
        """Drop a request."""

    def subscribe(self, subscription: Resumable) -> None:
        """End the subscription, which would otherwise warn that it has not started."""
        subscription.client_closed()

    def unsubscribe(self, subscription: object) -> None:
        """Do nothing, because `subscribe` has already ended the subscription."""
