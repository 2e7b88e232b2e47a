"""A streaming gRPC call for tests."""

from collections import deque
from typing import Any

from benchmarks.peers.grpc_wire import CallFailed, GrpcConnection
from cluster.gateway.etcd import messages as pb
from tests.harness.etcd.ports import HOST, TIMEOUT_S


class GrpcStream:
    """One call on a connection of its own. It starts with the first request."""

    def __init__(self, port: int, method: str, response: Any) -> None:
        self._connection = GrpcConnection(HOST, port, TIMEOUT_S)
        self._path = f"/etcdserverpb.{method}".encode()
        self._response = response
        self._id = 0
        self._received: deque[bytes] = deque()

    def send(self, request: pb.Message) -> None:
        if self._id:
            self._connection.send(self._id, request.SerializeToString())
        else:
            self._id = self._connection.open_stream(self._path, request.SerializeToString())
        self._connection.flush()

    def receive(self) -> pb.Message:
        """Return the next response. Raises CallFailed if the call has ended."""
        while not self._received:
            if self._connection.failed:
                raise CallFailed("the stream has ended")
            self._received.extend(data for _, data in self._connection.receive())
            self._connection.flush()
        return self._response.FromString(self._received.popleft())

    def close(self) -> None:
        self._connection.close()


class WatchCall(GrpcStream):
    """One call of Watch."""

    def __init__(self, port: int) -> None:
        super().__init__(port, "Watch/Watch", pb.WatchResponse)

    def create(self, key: bytes, **fields: Any) -> pb.Message:
        self.send(pb.WatchRequest(create_request={"key": key, **fields}))
        return self.receive()

    def until_progress(self) -> list[pb.Message]:
        """Return the responses up to that for a new request for progress."""
        self.send(pb.WatchRequest(progress_request={}))
        responses = [self.receive()]
        while responses[-1].watch_id != -1:
            responses.append(self.receive())
        return responses
