"""Build the HTTP/2 frames of a gRPC call by hand."""

from jh2.hpack import Encoder, NeverIndexedHeaderTuple

from benchmarks.peers.grpc_wire import DATA, END_HEADERS, END_STREAM, HEADERS, SETTINGS, frame
from cluster.gateway.etcd import messages as pb
from tests.cluster.gateway.etcd.grpc_client import framed

PRIORITY, CONTINUATION, ALTSVC, PADDED = 2, 9, 10, 8
GREETING = frame(SETTINGS, 0, 0, b"")
GET = framed(pb.RangeRequest(key=b"absent"))
CALL = [
    (":method", "POST"), (":scheme", "http"), (":path", "/etcdserverpb.KV/Range"),
    ("content-type", "application/grpc"),
]  # fmt: skip


def block(fields: list[tuple[str, str]]) -> bytes:
    return Encoder().encode([NeverIndexedHeaderTuple(*each) for each in fields])


def headers(fields: list[tuple[str, str]] = CALL, flags: int = 0, stream: int = 1) -> bytes:
    return frame(HEADERS, END_HEADERS | flags, stream, block(fields))


def body(data: bytes = GET, stream: int = 1) -> bytes:
    return frame(DATA, END_STREAM, stream, data)
