"""Connections that send the frames of grpc-go 1.64 and grpcio 1.86 for calls with deadlines.

The libraries themselves would take more of the shared cores than the servers do.
"""

from collections.abc import Iterator
from itertools import cycle

from jh2.hpack import Encoder

from benchmarks.peers.grpc_wire import ACK, PING, WINDOW_UPDATE, GrpcConnection, frame

DEADLINES = 500  # far more than the HPACK table holds, so each is a new entry


class GrpcGo(GrpcConnection):
    """etcd's Go client. All calls on the connection must have the same path."""

    table_bytes = 4_096
    uses_huffman = True
    _blocks: Iterator[bytes] | None = None
    _is_pinging = False

    def metadata(self, number: int) -> dict[str, str]:
        return {
            "user-agent": "grpc-go/1.64.0",
            "grpc-timeout": f"{4_999_999 - number}u",
            "client-api-version": "3.5",
        }

    def receive(self) -> list[tuple[int, bytes]]:
        """Also estimate the bandwidth as the library does, with one ping at a time."""
        responses = super().receive()
        if responses and not self._is_pinging:
            self._is_pinging = True
            self._out += frame(WINDOW_UPDATE, 0, 0, (1).to_bytes(4)) + frame(PING, 0, 0, bytes(8))
        return responses

    def _control(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        if kind == PING and flags & ACK:
            self._is_pinging = False
        super()._control(kind, flags, stream, body)

    def _headers(self, path: bytes) -> bytes:
        if self._blocks is None:
            fixed = {
                ":method": "POST", ":scheme": "http", ":path": path.decode(),
                ":authority": self.authority, "content-type": "application/grpc", "te": "trailers",
            }  # fmt: skip
            encoder = Encoder()
            calls = [fixed | self.metadata(number) for number in range(DEADLINES)]
            self._blocks = cycle([encoder.encode(each, self.uses_huffman) for each in calls])
        return next(self._blocks)


class Grpcio(GrpcGo):
    """Python's library, which also widens the window of each stream before it sends the request."""

    uses_huffman = False

    def metadata(self, number: int) -> dict[str, str]:
        return {
            "grpc-accept-encoding": "identity, deflate, gzip",
            "grpc-timeout": f"{9_990 - 10 * number}m",
            "user-agent": "grpc-python/1.86.1 grpc-c/59.0.0 (linux; chttp2)",
        }

    def _write(self, headers: bytes, stream: int, message: bytes, end: int) -> None:
        update = frame(WINDOW_UPDATE, 0, stream, (5).to_bytes(4))
        super()._write(headers + update, stream, message, end)


LIBRARIES = {"grpc-go": GrpcGo, "grpcio": Grpcio}
