"""Test what the NATS workloads send and count, against a scripted server."""

import re
import socket
import threading
from collections.abc import Iterator

import pytest

from benchmarks.peers import nats_workloads as workloads
from benchmarks.peers.nats_wire import Message, NatsConnection, NatsFailed

ACK = b'{"stream":"bench","seq":1}'


class AckServer(threading.Thread):
    """Acknowledges each message that has a reply subject. `published` counts all messages."""

    def __init__(self, answer: bytes) -> None:
        super().__init__(daemon=True)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._answer = answer
        self.published = 0
        self.start()
        self.client = NatsConnection("127.0.0.1", self._listener.getsockname()[1])

    def run(self) -> None:
        connection, _ = self._listener.accept()
        with connection, connection.makefile("rb") as lines:
            while line := lines.readline():
                words = line.split()
                if words[0] in (b"PUB", b"HPUB"):
                    lines.read(int(words[-1]) + 2)
                    self.published += 1
                    if len(words) == (4 if words[0] == b"PUB" else 5):
                        answer = (words[2], len(self._answer), self._answer)
                        connection.sendall(b"MSG %b 1 %d\r\n%b\r\n" % answer)

    def end(self) -> None:
        self.client.close()
        self.join(5.0)
        self._listener.close()


@pytest.fixture
def server() -> Iterator[AckServer]:
    one = AckServer(ACK)
    yield one
    one.end()


@pytest.mark.parametrize(
    ("shape", "messages"),
    [
        (workloads.single(b"bench.x"), 1),
        (workloads.pipelined(b"bench.x"), workloads.BATCH),
        (workloads.atomic(b"bench.x"), workloads.BATCH),
    ],
)
def test_call_completes_when_all_its_messages_are_acknowledged(
    server: AckServer, shape: workloads.PublishShape, messages: int
) -> None:
    """The loop waits for calls in flight at the deadline, so every sent message is counted."""
    measured = workloads.closed_loop([server.client], 4, shape, 0.02)
    assert measured.failed == 0
    assert measured.calls >= 4
    assert server.published == measured.calls * messages


def test_rejected_publish_aborts_the_run() -> None:
    """A rejected publish aborts the run instead of counting as a fast response."""
    server = AckServer(b'{"error":{"code":503,"description":"no leader"}}')
    with pytest.raises(NatsFailed, match="no leader"):
        workloads.closed_loop([server.client], 1, workloads.single(b"bench.x"), 0.02)
    server.end()


def test_an_atomic_batch_numbers_its_messages_and_commits_with_the_last() -> None:
    """The batch has 100 sequence headers in order, one commit header and one inbox."""
    command = workloads.atomic(b"bench.x").command(b"_R.1")
    numbers = [int(n) for n in re.findall(rb"Nats-Batch-Sequence: (\d+)", command)]
    assert numbers == list(range(1, workloads.BATCH + 1))
    assert command.count(b"Nats-Batch-Commit") == command.count(b"_R.1") == 1


@pytest.mark.parametrize(("every", "acknowledged"), [(True, [b"r1", b"r2"]), (False, [b"r2"])])
def test_puller_acknowledges_and_requests_more_when_low(
    server: AckServer, every: bool, acknowledged: list[bytes]
) -> None:
    """A puller acks every message or only the newest, and requests more only when running low."""
    sent: list[bytes] = []
    server.client.send = sent.append  # type: ignore[assignment]
    puller = workloads.Puller(server.client, "bench", "c1", every)
    puller.open()
    assert puller.outstanding == workloads.PULL
    sent.clear()
    assert puller.acknowledge([Message(b"s", 1, reply, b"", b"") for reply in (b"r1", b"r2")]) == 2
    assert re.findall(rb"PUB (\S+) 4\r\n\+ACK", b"".join(sent)) == acknowledged
    assert puller.outstanding == workloads.PULL - 2
    puller.acknowledge([Message(b"s", 1, b"r", b"", b"")] * (workloads.PULL // 2))
    assert b'"batch":252' in b"".join(sent)
    assert puller.outstanding == workloads.PULL
    with pytest.raises(NatsFailed, match="408"):
        puller.acknowledge([Message(b"s", 1, b"", b"NATS/1.0 408 Request Timeout\r\n\r\n", b"")])
