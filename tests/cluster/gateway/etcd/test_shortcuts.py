"""The shortcuts for ordinary frames behave like jh2, whatever frames surround them."""

import asyncio
from random import Random

import pytest

from benchmarks.peers.grpc_wire import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PREFACE,
    RESET,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
)
from cluster.core.config.gateway_limits import GatewayLimits
from cluster.gateway.etcd.http2 import Http2Connection, Stream
from cluster.gateway.etcd.http2_state import GRPC_HEADERS, GRPC_OK
from tests.cluster.gateway.etcd.frames import (
    CALL,
    CONTINUATION,
    GREETING,
    PADDED,
    block,
    body,
    headers,
)

SEEDS = 200
BLOCKS = [block(CALL)] * 20 + [
    b"\x80",
    block(CALL[1:]),
    *(block([*CALL, ("content-length", each)]) for each in ("3", "4", "x")),
]


class WithoutShortcuts(Http2Connection):
    def _take_shortcut(self, kind: int, flags: int, stream_id: int, payload: bytes) -> bool:
        return False


class MemoryTransport(asyncio.Transport):
    output = b""
    is_closed = False

    def write(self, data: bytes) -> None:
        self.output += data

    def close(self) -> None:
        self.is_closed = True

    def is_closing(self) -> bool:
        return self.is_closed


async def echo(stream: Stream, _: object) -> None:
    request = b""
    more = True
    while more:
        data, more = await stream.receive()
        request += data
    if not stream.respond_at_once(request):
        stream.send_headers(GRPC_HEADERS)
        await stream.send(request)
        stream.send_headers(GRPC_OK, is_last=True)


def unusual_frame(random: Random, stream: int) -> bytes:
    stream = max(0, stream + random.choice([0, 0, 0, 0, 0, -2, 1, 2, 1 << 31]))
    number = random.choice([0, 1, 5, 2**31 - 1, 2**31 + 1]).to_bytes(4)
    return random.choice([
        body(b"abc", stream),
        frame(DATA, 0, stream, b"a"),
        frame(DATA, END_STREAM | PADDED, stream, b"\1abc\0"),
        headers([("a", "b")], random.choice([0, END_STREAM]), stream),
        frame(HEADERS, 0, stream, BLOCKS[0]),
        frame(CONTINUATION, END_HEADERS, stream, b""),
        frame(WINDOW_UPDATE, 0, stream, number),
        frame(WINDOW_UPDATE, 0, stream, number[1:]),
        frame(SETTINGS, 0, 0, b"\0\4" + number),
        frame(RESET, 0, stream, bytes(4)),
    ])  # fmt: skip


async def converse(kind: type[Http2Connection], seed: int) -> tuple[bytes, bool]:
    random = Random(seed)
    data = PREFACE + GREETING
    for stream in range(1, 12, 2):
        for usual in (
            frame(HEADERS, END_HEADERS, stream, random.choice(BLOCKS)),
            frame(WINDOW_UPDATE, 0, stream, (2).to_bytes(4)),
            body(b"abc", stream),
        ):
            data += usual + (unusual_frame(random, stream) if random.random() < 0.15 else b"")
    transport = MemoryTransport()
    connection = kind(transport, GatewayLimits(), echo)
    size = random.randint(10, 200)
    for start in range(0, len(data), size):
        connection.data_received(data[start : start + size])
        for _ in range(3):  # the calls run, and their output is flushed
            await asyncio.sleep(0)
    connection.connection_lost()
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
    return transport.output, transport.is_closed


@pytest.mark.slow
def test_the_client_receives_the_same_bytes() -> None:
    """Responses, resets and connection errors are all the same."""
    with asyncio.Runner() as runner:
        for seed in range(SEEDS):
            expected = runner.run(converse(WithoutShortcuts, seed))
            assert runner.run(converse(Http2Connection, seed)) == expected, seed
