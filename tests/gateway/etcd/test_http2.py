"""The gRPC transport, with clients that send bad input, cancel calls or do not read."""

from __future__ import annotations

import socket
from contextlib import suppress

import pytest
from jh2.settings import SettingCodes

from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.exchanges import MESSAGE_BYTES_MAX
from cluster.gateway.etcd.http2_state import WINDOW_BYTES
from tests.gateway.etcd.grpc_client import GrpcClient, framed
from tests.gateway.etcd.ports import HOST, TIMEOUT_S, LivePort
from tests.peers.grpc_wire import DATA, HEADERS, PREFACE, SETTINGS, WINDOW_UPDATE, frame

GET = pb.RangeRequest(key=b"absent")
PUT = framed(pb.PutRequest(key=b"incomplete", value=b"value"))


@pytest.mark.parametrize(
    ("body", "code"),
    [(b"", 13), (PUT[:-1], 13), (PUT + PUT, 13), (framed(b"\xff"), 13), (b"\1" + PUT[1:], 12)],
)
def test_invalid_message_fails_only_its_call(
    port: LivePort, grpc: GrpcClient, body: bytes, code: int
) -> None:
    """A missing, truncated, repeated, undecodable or compressed message changes nothing."""
    stream = grpc.open("KV/Put")
    grpc.send(stream, body, is_last=True)
    assert grpc.status(stream)[0] == code
    assert grpc.call("KV/Range", pb.RangeRequest(key=b"incomplete")).count == 0


def test_refused_uploads_return_their_window(grpc: GrpcClient) -> None:
    """Data that no handler reads must not use up the connection's window."""
    size = MESSAGE_BYTES_MAX + 1
    text = f"grpc: received message larger than max ({size} vs. {MESSAGE_BYTES_MAX})"
    assert grpc.error("KV/Put", bytes(size)) == (8, text)
    assert grpc.error("Auth/Authenticate", bytes(20_000)) == (3, "etcdserver: request is too large")
    for _ in range(6):
        assert grpc.error("KV/Unknown", bytes(WINDOW_BYTES))[0] == 12
    assert grpc.call("KV/Range", GET).count == 0


def test_cancelled_calls_leave_the_connection_usable(grpc: GrpcClient) -> None:
    """A contended lock cancels one stream for each acquisition."""
    for _ in range(500):
        stream = grpc.open("KV/Put")
        grpc.send(stream, PUT)
        grpc.h2.reset_stream(stream, 8)
    assert grpc.call("KV/Range", pb.RangeRequest(key=b"incomplete")).count == 0


def test_small_responses_obey_the_clients_settings(grpc: GrpcClient) -> None:
    """They bypass jh2's encoder, but not the window or the size of the HPACK table."""
    grpc.call("KV/Put", pb.PutRequest(key=b"small", value=bytes(10_000)))
    for setting in (
        {},
        {SettingCodes.HEADER_TABLE_SIZE: 0},
        {SettingCodes.INITIAL_WINDOW_SIZE: 4_000},
    ):
        grpc.h2.update_settings(setting)
        for _ in range(10):
            assert grpc.call("KV/Range", pb.RangeRequest(key=b"small")).count == 1
        assert grpc.error("KV/Unknown", b"")[0] == 12


def test_client_that_does_not_read_delays_nobody_else(port: LivePort, grpc: GrpcClient) -> None:
    """Its responses wait for its window, and are complete once it reads."""
    grpc.call("KV/Put", pb.PutRequest(key=b"unread", value=bytes(200_000)))
    with GrpcClient(port.etcd.port) as slow:
        streams = [slow.open("KV/Range") for _ in range(5)]
        for stream in streams:
            slow.send(stream, framed(pb.RangeRequest(key=b"unread")), is_last=True)
        assert grpc.call("KV/Range", GET).count == 0
        for stream in streams:
            assert len(slow.receive(stream, pb.RangeResponse).kvs[0].value) == 200_000


@pytest.mark.parametrize(
    "frames",
    [
        frame(HEADERS, 4, 1, b"\xff" * 20),
        frame(HEADERS, 4, 1, b"\x80"),
        frame(DATA, 0, 0, b"x"),
        frame(WINDOW_UPDATE, 0, 0, b"\x7f\xff\xff\xff"),
        frame(HEADERS, 0, 1, b"") + frame(9, 0, 1, b"") * 100,
        b"\xff\xff\xff\0\0\0\0\0\1" + bytes(3 * WINDOW_BYTES),
    ],
    ids=["index", "zero index", "no stream", "window", "continuations", "huge frame"],
)
def test_protocol_violation_closes_the_connection(port: LivePort, frames: bytes) -> None:
    """The process keeps serving other clients."""
    with socket.create_connection((HOST, port.etcd.port), TIMEOUT_S) as sock:  # noqa: SIM117
        with suppress(ConnectionError):
            sock.sendall(PREFACE[:2])
            sock.sendall(PREFACE[2:] + frame(SETTINGS, 0, 0, b"") + frames)
            while sock.recv(1 << 16):
                pass
    assert port.etcd.is_healthy()
