"""Sessions of the guest's clients, whose sockets the host's event loop watches."""

import asyncio
import socket
from collections.abc import Awaitable, Callable

import pytest
import trio
import uvloop

from cluster.gateway.backend.trio_guest import guest, receive_on_loop
from tremula.net.byte_session import PeerIdentity, TcpSession

Scenario = Callable[[TcpSession, socket.socket], Awaitable[None]]


def run_as_guest(scenario: Scenario) -> None:
    """Run a scenario under trio on uvloop, with a session and the socket at its other end."""

    async def main() -> None:
        done = asyncio.Event()
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        descriptor = ours.fileno()

        async def run() -> None:
            try:
                with trio.fail_after(30):
                    await scenario(TcpSession(ours, PeerIdentity(""), print, 1), theirs)
                assert not asyncio.get_running_loop().remove_reader(descriptor)
            finally:
                done.set()

        with ours, theirs:
            async with guest() as host:
                host(run)
                await done.wait()

    uvloop.run(main())


def test_chunks_are_passed_on_until_the_peer_closes() -> None:
    """Data that was sent before the close arrives."""

    async def scenario(session: TcpSession, peer: socket.socket) -> None:
        chunks: list[bytes] = []
        peer.sendall(b"last words")
        peer.close()
        await receive_on_loop(session, chunks.append)
        assert (chunks, session.close_reason) == ([b"last words"], "closed by the peer")

    run_as_guest(scenario)


def test_closing_the_session_ends_the_wait() -> None:
    """The loop stops watching the descriptor, which another socket may get next."""

    async def scenario(session: TcpSession, peer: socket.socket) -> None:
        peer.sendall(b"x")
        await receive_on_loop(session, lambda chunk: session.close("done"))
        assert session.close_reason == "done"

    run_as_guest(scenario)


def test_an_error_of_the_callback_is_raised_in_the_task() -> None:
    """The loop would only log it, and the link would stay up."""

    async def scenario(session: TcpSession, peer: socket.socket) -> None:
        peer.sendall(b"\xff")
        with pytest.raises(UnicodeDecodeError):
            await receive_on_loop(session, lambda chunk: print(chunk.decode()))

    run_as_guest(scenario)
