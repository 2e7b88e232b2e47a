"""A dispatcher on non-blocking sockets, for the blocking and the asyncio driver.

An engine never waits. `wait` says what it needs, and the driver calls `step` once that has
happened. Extra steps are harmless, and so is a pause of any length while there are no calls.

The `Dispatcher` has the requests and their retries, and this module supplies its *link*: a
connection that a node has greeted. Connecting takes several waits (DNS, TCP, TLS, the greeting), so
it is written as generators that yield a `Wait` where async code would await. If an endpoint is
slow, `_race` dials the others (the fallbacks) too, and the first to greet wins.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Collection, Generator
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from math import inf
from random import Random
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tremula import clocks, protocol
from tremula.client.connection.connector import ATTEMPT_ERRORS, Affinity, Connector, Endpoint
from tremula.client.connection.dispatcher import IDLE_S, Dispatcher
from tremula.client.connection.drivers.exchange import Exchange
from tremula.client.connection.environment import ConnectionSettings
from tremula.client.connection.link import Link
from tremula.errors import explain
from tremula.net import connecting
from tremula.net.channel import (
    CONNECT_TIMEOUT_S,
    SEND_BUFFER_BYTES_MAX,
    TcpChannel,
    configure,
)

if TYPE_CHECKING:
    from tremula.net.tls_channel import TlsChannel

    Channel = TcpChannel | TlsChannel[TcpChannel]


FRESH_S: Final = 0.001
"""A call that follows a step so closely does not check first whether the node has hung up."""
THREAD_POLL_S: Final = 0.005

now: Callable[[], float] = clocks.with_suspend  # an idle connection also ages during suspend


class Wait(NamedTuple):
    """The next step is due at `until`, or when one of the sockets is ready."""

    until: float
    readable: tuple[TcpChannel, ...] = ()
    writable: tuple[TcpChannel | socket.socket, ...] = ()
    work: Callable[[], None] | None = None  # a blocking function to call instead of waiting


type Steps[T] = Generator[Wait, None, T]


class _Greeted(NamedTuple):
    endpoint: Endpoint
    tcp: TcpChannel
    channel: Channel
    node_info: dict[str, Any]


class _NoThread(OSError):
    """There are too many threads, or the interpreter is exiting."""


class Engine:
    """One connection at a time, and one session. It is not thread-safe."""

    def __init__(
        self,
        settings: ConnectionSettings,
        affinity: Affinity,
        server_name: str | None,
        *,
        may_block: bool,
        flush_soon: Callable[[], object] | None = None,
        unwatch: Callable[[], None] = lambda: None,
    ) -> None:
        """Only a driver that `may_block` gets `Wait.work`. `unwatch` precedes closing a socket."""
        self._connector = Connector(settings.endpoints, settings.options, Random())
        self._connector.affinity = affinity
        self.dispatcher = Dispatcher(self._connector, settings.options, now)
        self._tls = settings.tls
        self._server_name = server_name
        self._may_block = may_block
        self._flush_soon = flush_soon
        self._unwatch = unwatch
        self._tcp: TcpChannel | None = None
        self._channel: Channel | None = None  # `_tcp`, or TLS over it
        self._dialled: list[TcpChannel] = []  # the candidates for `_tcp`
        self._next_fallback: int | None = None  # the number of the one that waits for its turn
        self._connecting = self._stay_connected(0.0)
        self._connecting_wait = Wait(-inf)
        self._link_wait = Wait(inf)  # reused while it holds, so that drivers see no change
        self._stepped_at = now()

    def wait(self) -> Wait:
        """Return what the next step waits for. Any other method may change that. Hot path."""
        wake_at, tcp = self.dispatcher.wake_at, self._tcp
        if self.dispatcher.link is None or tcp is None:
            if self._next_fallback is not None:
                wake_at = min(wake_at, self.dispatcher.fallback_at(self._next_fallback))
            return self._connecting_wait._replace(until=min(wake_at, self._connecting_wait.until))
        if tcp.closed or tcp.buffered_bytes:
            return _wait_for(tcp, wake_at)
        if self._link_wait.until != wake_at or tcp not in self._link_wait.readable:
            self._link_wait = _wait_for(tcp, wake_at)
        return self._link_wait

    def step(self) -> None:
        """Do all that can be done without waiting. Hot path."""
        dispatcher = self.dispatcher
        self._stepped_at = now()
        self._transfer()
        if self._stepped_at >= dispatcher.wake_at:
            # After a stall of this process, responses may have arrived in time.
            while self._transfer():
                pass
            dispatcher.on_timer()
        if dispatcher.link is None or dispatcher.link.session.closed:
            self._unwatch()
            try:
                self._connecting_wait = next(self._connecting, Wait(inf))
            except (AttributeError, TypeError, ValueError) as error:  # unusable settings
                dispatcher.problem = explain(error)
                self.close()

    def catch_up(self) -> None:
        """Before a call, find out what has happened to a connection that was not watched."""
        self.dispatcher.follow()
        unwatched_s = now() - self._stepped_at
        if unwatched_s > FRESH_S:
            while self._transfer():
                pass
            self.step()
            if unwatched_s > IDLE_S:  # what was received just now may be as old
                self.dispatcher.check_link()

    def flush(self) -> None:
        """Send the requests that were held back to share a write."""
        if self.dispatcher.link is not None:
            self.dispatcher.link.flush()

    def recover(self, exchanges: Collection[Exchange]) -> None:
        """Continue these exchanges on a new connection, after an exception in any other method."""
        self._disconnect(self._tcp)
        self.dispatcher.restart([call for each in exchanges for call in each.unfinished()])
        for exchange in exchanges:
            exchange.recount()
        if self.dispatcher.is_closed:
            self.dispatcher.close()
        else:
            self._connecting = self._stay_connected(self._connector.backoff_s(1))
            self._connecting_wait = Wait(-inf)

    def close(self) -> None:
        """Close the session and the connection, and fail the unfinished calls."""
        self.dispatcher.close_session_nowait()
        self._disconnect(self._channel)
        if self.dispatcher.link is not None:
            self.dispatcher.link_lost(self.dispatcher.link)
        self.dispatcher.close()

    def _disconnect(self, channel: Channel | None) -> None:
        self._unwatch()
        self._connecting.close()
        self._connecting_wait = Wait(inf)
        self._end_race()
        if channel is not None:
            channel.close()

    def _end_race(self) -> None:
        self._next_fallback = None
        for tcp in self._dialled:
            tcp.close()
        self._dialled.clear()

    def _transfer(self) -> bool:
        """Send and receive once on the link. Return whether anything was received."""
        link = self.dispatcher.link
        if link is None or self._tcp is None or self._channel is None:
            return False
        self._tcp.send_buffered()
        chunk = self._channel.receive_nowait()
        if chunk:
            link.feed(chunk, now())
        return bool(chunk)

    def _stay_connected(self, backoff_s: float) -> Steps[None]:
        # No `finally` may close the channel: it would also run when a forked child exits.
        while True:
            resume_at = now() + backoff_s
            while now() < resume_at:
                yield Wait(resume_at)
            try:
                problem: object = yield from self._run_attempt()
            except ATTEMPT_ERRORS as error:
                problem = error
            self._end_race()
            if self._channel is not None:
                self._channel.close()
            backoff_s = self.dispatcher.end_attempt(problem)

    def _run_attempt(self) -> Steps[str | None]:
        """Connect, and wait until the link closes. Return the reason."""
        if callable(self.dispatcher.options.token):
            yield from _in_thread(self._connector.tokens.renew, inf)
        else:
            self._connector.tokens.renew()
        first = self._connector.begin_attempt(now())
        endpoint, tcp, channel, node_info = yield from self._race(first)
        self._tcp = tcp
        self._channel = channel
        self._dialled.remove(tcp)
        self._end_race()
        self._connector.greeted_by(endpoint)
        link = Link(channel, node_info, self.dispatcher, now())
        link.flush_soon = self._flush_soon
        self.dispatcher.link_up(link)
        while not tcp.closed:
            yield Wait(inf)
        self.dispatcher.link_lost(link)
        return tcp.close_reason

    def _race(self, first: Endpoint) -> Steps[_Greeted]:
        """Return the first connection to be greeted, or raise the error of the endpoint `first`."""
        fallbacks = self._connector.fallbacks
        dials = [self._dial(first)]
        try:
            while True:
                try:
                    waits = [next(dial) for dial in dials]
                except StopIteration as stop:
                    greeted: _Greeted = stop.value
                    return greeted
                number = len(dials)
                self._next_fallback = number if number <= len(fallbacks) else None
                if self._next_fallback and now() >= self.dispatcher.fallback_at(number):
                    dials.append(self._dial_fallback(fallbacks[number - 1]))
                else:
                    yield _any_of(waits)
        finally:
            for dial in dials:
                dial.close()

    def _dial_fallback(self, endpoint: Endpoint) -> Steps[_Greeted]:
        with suppress(*ATTEMPT_ERRORS):  # its own attempt will report that
            return (yield from self._dial(endpoint))
        while True:
            yield Wait(inf)

    def _dial(self, endpoint: Endpoint) -> Steps[_Greeted]:
        host, port = endpoint
        addresses = yield from self._resolve(host, port)
        deadline = now() + CONNECT_TIMEOUT_S
        tcp = yield from _connect(addresses, deadline)
        tcp.on_close = self._unwatch
        self._dialled.append(tcp)
        channel: Channel = tcp
        if self._tls is not None and self._connector.redirected_to is None:
            from tremula.net.tls_channel import TlsChannel  # slow to import

            tls = TlsChannel(tcp, self._tls, False, self._server_name or host)
            while not tls.continue_handshake(tcp.receive_nowait()):
                yield _before(deadline, _wait_for(tcp, inf))
                tcp.send_buffered()
            channel = tls
        node_info = yield from self._greet(tcp, channel)
        return _Greeted(endpoint, tcp, channel, node_info)

    def _resolve(self, host: str, port: int) -> Steps[list[connecting.Address]]:
        resolve = partial(connecting.resolve_blocking, host, port)
        may_hang = connecting.needs_name_server(host)
        if self._may_block:
            if may_hang:
                with suppress(_NoThread):
                    return (yield from _in_thread(resolve, inf))
            return (yield from _in_driver(resolve))
        if may_hang:
            return (yield from _in_thread(resolve, now() + CONNECT_TIMEOUT_S))
        return resolve()

    def _greet(self, tcp: TcpChannel, channel: Channel) -> Steps[dict[str, Any]]:
        timeout_s = self.dispatcher.options.silence_s_max
        deadline = now() + timeout_s
        channel.send_nowait(self._connector.greet())
        reader = protocol.greeting_reader()
        while now() < deadline:
            yield _wait_for(tcp, deadline)
            tcp.send_buffered()
            reader.feed(channel.receive_nowait())
            for greeting in reader.take(1):
                return protocol.accepted_greeting(greeting)
            if tcp.closed:
                raise ConnectionError(tcp.close_reason)
        raise TimeoutError(f"no greeting within {timeout_s:.1f} s")


def _wait_for(tcp: TcpChannel, until: float) -> Wait:
    if tcp.closed:
        return Wait(-inf)
    return Wait(until, (tcp,), (tcp,) if tcp.buffered_bytes else ())


def _any_of(waits: list[Wait]) -> Wait:
    return Wait(
        until=min(wait.until for wait in waits),
        readable=tuple(each for wait in waits for each in wait.readable),
        writable=tuple(each for wait in waits for each in wait.writable),
        work=next((wait.work for wait in waits if wait.work is not None), None),
    )


def _before(deadline: float, wait: Wait) -> Wait:
    """Limit a wait to the deadline for connecting. Raises TimeoutError once that has passed."""
    if now() >= deadline:
        raise TimeoutError(f"no answer within {CONNECT_TIMEOUT_S} s")
    return wait._replace(until=min(wait.until, deadline))


def _connect(addresses: list[connecting.Address], deadline: float) -> Steps[TcpChannel]:
    with closing(connecting.Race(addresses)) as race:
        while (sock := race.advance(now())) is None:
            yield _before(deadline, Wait(race.next_attempt_at, writable=tuple(race.attempts)))
    configure(sock)
    return TcpChannel(sock, SEND_BUFFER_BYTES_MAX)


def _in_driver[T](resolve: Callable[[], T]) -> Steps[T]:
    """Let the driver resolve a name between two steps, when it holds no lock."""
    outcomes: list[T | Exception] = []

    def work() -> None:
        try:
            outcomes.append(resolve())
        except (OSError, UnicodeError) as error:
            outcomes.append(error)

    while not outcomes:
        yield Wait(inf, work=work)
    if isinstance(outcomes[0], Exception):
        raise outcomes[0]
    return outcomes[0]


def _in_thread[T](function: Callable[[], T], deadline: float) -> Steps[T]:
    """Call a function that may hang in a thread, so that calls still time out."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)
        except BaseException as error:
            future.set_exception(OSError(repr(error)))

    try:
        threading.Thread(target=run, name="tremula-connect", daemon=True).start()
    except RuntimeError as error:
        raise _NoThread(str(error)) from None
    while not future.done():
        yield _before(deadline, Wait(now() + THREAD_POLL_S))
    return future.result()
