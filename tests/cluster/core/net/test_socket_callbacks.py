"""`receive_while` behaves the same with socket callbacks and without them, on real sockets."""

import socket
from collections.abc import AsyncIterator

import pytest
import trio

from cluster.core.net import socket_callbacks
from cluster.core.net.socket_callbacks import receive_while
from tremula.net.byte_session import PeerIdentity, TcpSession

Pair = tuple[TcpSession, TcpSession]


@pytest.fixture(params=["callbacks", "tasks"])
async def pair(request: pytest.FixtureRequest, nursery: trio.Nursery) -> AsyncIterator[Pair]:
    if request.param == "callbacks":
        socket_callbacks.install()
    ends = socket.socketpair()
    for end in ends:
        end.setblocking(False)
    near, far = (TcpSession(end, PeerIdentity(""), nursery.start_soon, 1 << 26) for end in ends)
    yield near, far
    near.close()
    far.close()


async def test_nothing_is_lost_between_two_calls(pair: Pair) -> None:
    """A reader that declines more gets the rest later, and then the end."""
    (near, far), chunks = pair, []
    far.send_nowait(b"one")
    assert await receive_while(near, lambda chunk: bool(chunks.append(chunk)))
    far.send_nowait(b"two")
    far.close()
    assert not await receive_while(near, lambda chunk: not chunks.append(chunk))
    assert not await receive_while(near, pytest.fail)
    assert chunks == [b"one", b"two"]


@pytest.mark.parametrize("closes", [False, True])
async def test_an_error_is_raised_in_the_task(pair: Pair, closes: bool) -> None:
    """This holds even if the callback has closed the session."""
    (near, far), task = pair, trio.lowlevel.current_task()

    def feed(chunk: bytes) -> bool:
        assert trio.lowlevel.current_task() is task
        if closes:
            near.close()
        raise ValueError(chunk.decode())

    far.send_nowait(b"bad")
    with pytest.raises(ValueError, match="bad"):
        await receive_while(near, feed)


async def test_a_flood_starves_no_timer_thread_or_cancellation(pair: Pair) -> None:
    """The socket is readable all the time."""
    near, far = pair
    far.send_nowait(b"x")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(receive_while, near, lambda chunk: not far.send_nowait(chunk))
        with trio.move_on_after(0.001):
            await trio.sleep_forever()
        await trio.to_thread.run_sync(int)
        nursery.cancel_scope.cancel()
    assert await near.receive() == b"x"


async def test_a_deadline_that_a_callback_sets_is_kept(pair: Pair) -> None:
    """The engine moves its timer in callbacks."""
    near, far = pair

    def feed(chunk: bytes) -> bool:
        scope.relative_deadline = 0.001
        return True

    far.send_nowait(b"x")
    with trio.CancelScope() as scope:
        await receive_while(near, feed)
    assert scope.cancelled_caught


async def test_a_large_response_is_sent_while_receiving(pair: Pair, nursery: trio.Nursery) -> None:
    """trio waits for the same socket to become writable."""
    (near, far), received = pair, bytearray()
    nursery.start_soon(receive_while, near, lambda chunk: not near.send_nowait(chunk * 2**22))
    far.send_nowait(b"x")
    assert await receive_while(far, lambda chunk: received.extend(chunk) or len(received) < 2**22)
    assert received == b"x" * 2**22
