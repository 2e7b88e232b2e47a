"""Run trio as a guest of the HTTP event loop.

The gateway serves requests under asyncio, but its clients of the cluster run under trio. Normally a
client's *portal* starts a thread for that. In trio's guest mode, the asyncio loop drives trio
instead. The clients then live in its thread, so a request needs neither a trio task nor a thread
switch.

`guest` starts trio in that mode. Two shortcuts then bypass trio's scheduler for each request:
`SameThreadClient` sends directly from asyncio, and `receive_on_loop` lets asyncio read the
responses.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import outcome
import trio

from tremula.client import TrioClient
from tremula.client.api.requesting import in_ms
from tremula.client.asyncio import AsyncioClient
from tremula.client.connection.dispatcher import Dispatcher
from tremula.client.connection.link import Link
from tremula.client.facades.portal import TrioStarter
from tremula.errors import TremulaError
from tremula.net.byte_session import TcpSession, TlsSession
from tremula.net.dialer import Session
from tremula.values.units import Duration


class SameThreadClient(AsyncioClient):
    """A client whose portal lives in the thread of the loop that uses it."""

    _link: Link | None = None  # the connection to a node that was used last

    @property
    def dispatcher(self) -> Dispatcher:
        """The core of the client, for calls and streams whose callbacks run in this thread."""
        return self._client().dispatcher

    def _client(self) -> TrioClient:
        """Return the trio client, and let asyncio flush the writes of a new connection."""
        client: TrioClient = self._resolve()[1]
        link = client.dispatcher.link
        if link is not None and link is not self._link:
            self._link = link
            loop = asyncio.get_running_loop()
            link.flush_soon = partial(loop.call_soon, link.flush)  # sooner than trio's next turn
        return client

    async def request(
        self,
        name: str,
        args: Sequence[Any] = (),
        *,
        timeout: Duration | None = None,
        trace: list[Any] | None = None,
        identity: tuple[int, int] | None = None,
    ) -> Any:
        """Send a request to the cluster, and return its result or raise its error. Hot path."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Any] = loop.create_future()

        def done(result: Any) -> None:
            if not future.done():  # otherwise the caller was cancelled
                future.set_result(result)

        client = self._client()
        timeout_ms = in_ms("timeout", timeout)
        client.request_nowait(
            name, list(args), done, timeout_ms=timeout_ms, trace=trace, identity=identity
        )
        result = await future
        if isinstance(result, TremulaError):
            raise result
        return result


async def receive_on_loop(session: Session, feed: Callable[[bytes], None]) -> None:
    """Pass received data to `feed` until the connection closes. Hot path.

    The asyncio loop watches the socket. As a guest, trio would wait for it in a thread, so each
    response would need the GIL twice.
    """
    assert isinstance(session, TcpSession | TlsSession), "the gateway uses the real network"
    tcp = session.tcp if isinstance(session, TlsSession) else session
    if tcp.closed:
        return
    loop, descriptor, closed = asyncio.get_running_loop(), tcp.fileno(), trio.Event()
    failures: list[Exception] = []

    def on_readable() -> None:
        try:
            if chunk := session.receive_nowait():
                feed(chunk)
        except Exception as error:
            failures.append(error)
            stop()

    def stop() -> None:
        if not closed.is_set():  # afterwards the descriptor may belong to another socket
            loop.remove_reader(descriptor)
            closed.set()

    tcp.on_close = stop
    loop.add_reader(descriptor, on_readable)
    try:
        await closed.wait()
    finally:
        stop()
        tcp.on_close = None
    if failures:
        raise failures[0]


@asynccontextmanager
async def guest() -> AsyncIterator[TrioStarter]:
    """Run trio on the current loop, and yield a function that starts a trio task there.

    That function may be called from any thread. It returns another one, which blocks until the task
    has ended. The tasks that remain after the block are cancelled.
    """
    loop = asyncio.get_running_loop()
    nursery: asyncio.Future[trio.Nursery] = loop.create_future()
    stopped: asyncio.Future[None] = loop.create_future()

    async def run() -> None:
        async with trio.open_nursery() as opened:
            nursery.set_result(opened)
            await trio.sleep_forever()

    def done(result: outcome.Outcome[None]) -> None:
        if isinstance(result, outcome.Error):
            stopped.set_exception(result.error)
        else:
            stopped.set_result(None)

    trio.lowlevel.start_guest_run(
        run,
        run_sync_soon_threadsafe=loop.call_soon_threadsafe,
        run_sync_soon_not_threadsafe=loop.call_soon,
        done_callback=done,
        host_uses_signal_set_wakeup_fd=True,
    )
    opened = await nursery

    def host(function: Callable[[], Awaitable[None]]) -> Callable[[], object]:
        ended = threading.Event()

        async def live() -> None:
            try:
                await function()
            finally:
                ended.set()

        loop.call_soon_threadsafe(opened.start_soon, live)
        return ended.wait

    try:
        yield host
    finally:
        opened.cancel_scope.cancel()
        await stopped
