"""Drive a dispatcher under trio, on the real network or on the simulator's.

There is no task per call: one task maintains the link, and one sleeps until the next deadline.

The `Dispatcher` has the requests and their retries, and does no I/O. A *link* is a connection that
a node has greeted. If an endpoint is slow, `_race` dials the others (the fallbacks) too.
"""

import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import outcome
import trio

from tremula import protocol
from tremula.client.connection.call import HAS_WRITTEN, READ
from tremula.client.connection.connector import ATTEMPT_ERRORS, Connector, Endpoint
from tremula.client.connection.dispatcher import Dispatcher
from tremula.client.connection.drivers.exchange import Request
from tremula.client.connection.link import Link
from tremula.client.connection.options import ClientOptions
from tremula.errors import explain
from tremula.net.dialer import Dialer, Session
from tremula.runtime.tasks.callback_result import CallbackResult

FALLBACK_POLL_S: Final = 0.02  # a new call may need the fallbacks earlier


class TrioDriver:
    """A `Driver` that works while `run` does."""

    def __init__(
        self,
        connector: Connector,
        options: ClientOptions,
        network: Dialer,
        tls: ssl.SSLContext | None,
    ) -> None:
        if getattr(network, "is_simulated", False):
            connector.redirection = None  # a test's real port does not exist there
        self._connector = connector
        self._network = network
        self._tls = tls
        self._timer = trio.CancelScope()
        self._attempt = trio.CancelScope()  # of the latest attempt to establish a link
        self._now = trio.lowlevel.current_clock().current_time
        self.dispatcher = Dispatcher(
            connector, options, self._now, self._wake_earlier, self._abandon_attempt
        )

    async def request(self, request: Request) -> Any:
        """Send a request, and return its result or its error. Hot path."""
        caller = trio.lowlevel.current_task()  # outside trio, this raises before anything is sent
        is_waiting = False
        results: list[Any] = []

        def done(result: Any) -> None:
            if is_waiting:
                trio.lowlevel.reschedule(caller, outcome.Value(result))
            else:
                results.append(result)

        def abandon(_: object) -> trio.lowlevel.Abort:
            nonlocal is_waiting
            is_waiting = False  # Cancelled: discard the response.
            call.give_up()
            return trio.lowlevel.Abort.SUCCEEDED

        if self._connector.redirection is not None:
            self.dispatcher.follow_redirection()
        name, args, timeout_ms, trace, identity = request
        call = self.dispatcher.start(name, args, done, timeout_ms, trace, identity)
        if results:
            return results[0]
        if call.kind is not READ:
            HAS_WRITTEN.set(True)
        is_waiting = True
        return await trio.lowlevel.wait_task_rescheduled(abandon)

    async def request_all(self, requests: Sequence[Request]) -> list[Any]:
        """Send requests concurrently, and return their results or errors in order."""
        if self._connector.redirection is not None:
            self.dispatcher.follow_redirection()
        results: list[CallbackResult[object]] = []
        calls = []
        for name, args, timeout_ms, trace, identity in requests:
            results.append(CallbackResult())
            calls.append(
                self.dispatcher.start(name, args, results[-1].set, timeout_ms, trace, identity)
            )
        try:
            return [await result.wait() for result in results]
        except trio.Cancelled:
            for call in calls:
                call.give_up()
            raise

    async def sleep(self, seconds: float) -> None:
        """Wait on trio's clock, as for a backoff."""
        await trio.sleep(seconds)

    def send_oneway(self, name: str, args: list[Any]) -> None:
        """Send a request if there is a connection, and ignore the response."""
        self.dispatcher.send_oneway(name, args)

    async def run(self) -> None:
        """Run until cancelled, and then fail all unfinished calls."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._run_timer)
                nursery.start_soon(self._stay_connected)
        except BaseExceptionGroup as group:  # a bug here or in a callback
            self.dispatcher.problem = explain(group)
            raise
        finally:
            self.dispatcher.close()

    def _wake_earlier(self, at: float) -> None:
        self._timer.deadline = at

    def _abandon_attempt(self) -> None:
        self._attempt.cancel()

    async def _run_timer(self) -> None:
        while True:
            with trio.CancelScope(deadline=self.dispatcher.wake_at) as self._timer:
                await trio.sleep_forever()
            self.dispatcher.on_timer()

    async def _stay_connected(self) -> None:
        while True:
            await self._connector.tokens.current()
            try:
                problem: object = await self._run_attempt()
            except ATTEMPT_ERRORS as error:
                problem = error
            if backoff_s := self.dispatcher.end_attempt(problem):
                await trio.sleep(backoff_s)

    async def _run_attempt(self) -> str | None:
        """Connect, and run the link until it closes. Return the reason."""
        session, node_info = await self._race(self._connector.begin_attempt(self._now()))
        try:
            await self._run_link(session, Link(session, node_info, self.dispatcher, self._now()))
        finally:
            session.close()
        return session.close_reason

    async def _race(self, first: Endpoint) -> tuple[Session, dict[str, Any]]:
        """Return the first session to be greeted, or raise the error of the endpoint `first`."""
        greeted: list[tuple[Session, dict[str, Any]]] = []
        problem: Exception = TimeoutError("no response")

        async def dial(endpoint: Endpoint) -> None:
            session, node_info = await self._dial(endpoint)
            if greeted:
                session.close()
                return
            greeted.append((session, node_info))
            self._connector.greeted_by(endpoint)
            self._attempt.cancel()

        async def dial_fallback(number: int, endpoint: Endpoint) -> None:
            while self._now() < (due_at := self.dispatcher.fallback_at(number)):  # noqa: ASYNC110
                await trio.sleep_until(min(due_at, self._now() + FALLBACK_POLL_S))
            with suppress(*ATTEMPT_ERRORS):  # its own attempt will report that
                await dial(endpoint)

        try:
            async with trio.open_nursery() as nursery:
                self._attempt = nursery.cancel_scope
                for number, endpoint in enumerate(self._connector.fallbacks, 1):
                    nursery.start_soon(dial_fallback, number, endpoint)
                try:
                    await dial(first)
                except ATTEMPT_ERRORS as error:
                    problem = error
                    self._attempt.cancel()
        except BaseException:  # the client may close just after a greeting
            for session, _ in greeted:
                session.close()
            raise
        if not greeted:
            raise problem
        return greeted[0]

    async def _dial(self, endpoint: Endpoint) -> tuple[Session, dict[str, Any]]:
        tls = self._tls if self._connector.redirected_to is None else None
        session = await self._network.connect(*endpoint, tls)
        try:
            return session, await self._greet(session)
        except BaseException:
            session.close()
            raise

    async def _greet(self, session: Session) -> dict[str, Any]:
        timeout_s = self.dispatcher.options.silence_s_max
        with trio.move_on_after(timeout_s):
            session.send_nowait(self._connector.greet())
            reader = protocol.greeting_reader()
            while chunk := await session.receive():
                reader.feed(chunk)
                for greeting in reader.take(1):
                    return protocol.accepted_greeting(greeting)
            raise ConnectionError(session.close_reason)
        raise TimeoutError(f"no greeting within {timeout_s:.1f} s")

    async def _run_link(self, session: Session, link: Link) -> None:
        sender = trio.lowlevel.ParkingLot()
        link.flush_soon = sender.unpark

        async def send_when_woken() -> None:
            while True:
                link.flush()
                await sender.park()

        # A dialer whose sockets another event loop watches has its own way to receive.
        receive = getattr(self._network, "receive_all", receive_all)
        self.dispatcher.link_up(link)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send_when_woken)
                await receive(session, lambda chunk: link.feed(chunk, self._now()))
                nursery.cancel_scope.cancel()
        finally:
            session.close()
            self.dispatcher.link_lost(link)


async def receive_all(session: Session, feed: Callable[[bytes], None]) -> None:
    """Pass each received chunk to `feed`, until the session is closed."""
    while chunk := await session.receive():
        feed(chunk)
