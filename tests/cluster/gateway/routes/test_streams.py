"""Tests that event streams lose nothing despite slow readers, disconnects and restarts."""

import random
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster.gateway.backend.subscriptions import CREDITS
from tests.cluster.gateway.http_client import Api
from tests.cluster.gateway.routes.planted import PLANTED_BUGS
from tests.cluster.gateway.routes.readers import KINDS, Reader
from tests.harness.cli_node import running_node
from tests.harness.gateways import gateway_process
from tests.harness.ports import free_port_numbers
from tests.harness.waiting import until_sync
from tremula import Client, open_client
from tremula.effects import publish

BATCHES = 40
BATCH = 25
LARGE = b"x" * 64 * 1024
LARGE_EVENTS = 1_000
MIB = 1024 * 1024


@pytest.fixture
def client(endpoint: str) -> Iterator[Client]:
    """Open a native client, which can publish while the gateway is stopped."""
    with open_client(endpoint) as client:
        yield client


def newest(client: Client) -> int:
    return int(client.status()["revision"])


def write(client: Client, topic: str, payload: bytes, count: int) -> range:
    """Publish a batch and return its revisions."""
    first, count = client.publish_batch([publish(topic, payload)] * count)
    return range(first, first + count)


def check_nothing_is_lost(endpoint: str, client: Client, kind: str, mistake: str | None) -> None:
    """Check that a reader sees each event once, despite repeated disconnects and a gateway
    restart."""
    before, rng = newest(client), random.Random(7)
    topic = f"live.{before}"
    written: list[int] = []

    def work() -> None:
        for _ in range(BATCHES):
            written.extend(write(client, topic, b"x", BATCH))

    (port,) = free_port_numbers(1)
    program = ("tests.cluster.gateway.routes.planted", mistake) if mistake else ("cluster.cli",)
    reader, writer = Reader(kind, port, before, topic), threading.Thread(target=work)
    with ExitStack() as stack:
        gateway = gateway_process(endpoint, f"127.0.0.1:{port}", program=program)
        stack.enter_context(gateway)
        writer.start()
        for _ in range(10):
            reader.read(rng.randrange(1, 40))
        stack.pop_all().close()
        gateway = gateway_process(endpoint, f"127.0.0.1:{port}", program=program)
        stack.enter_context(gateway)
        writer.join()
        while reader.position < written[-1]:
            reader.read(rng.randrange(1, 120), written[-1])
    assert reader.seen == written, "not each event once"


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_nothing_is_lost(endpoint: str, client: Client, kind: str) -> None:
    """Events survive many reconnects and a restart of the gateway."""
    check_nothing_is_lost(endpoint, client, kind, None)


@pytest.mark.slow
@pytest.mark.parametrize("mistake", PLANTED_BUGS)
def test_a_lost_event_would_be_noticed(endpoint: str, client: Client, mistake: str) -> None:
    """The check above fails against a gateway with a planted bug."""
    with pytest.raises(AssertionError, match="not each event once"):
        check_nothing_is_lost(endpoint, client, "sse", mistake)


@pytest.mark.slow
@pytest.mark.costly
def test_a_stalled_reader_lags_and_uses_little_memory(endpoint: str, client: Client) -> None:
    """A stalled reader gets everything later.

    Meanwhile the gateway buffers only a few events for it, and other readers are not delayed.
    """
    before = newest(client)
    (port,) = free_port_numbers(1)
    with gateway_process(endpoint, f"127.0.0.1:{port}") as process:
        written = [*write(client, "large", LARGE, 1)]
        Reader("sse", port, before, "large").read(1)
        idle_bytes = resident_bytes(process.pid)
        slow = [Reader(kind, port, before, "large").messages() for kind in KINDS]
        for each in slow:
            next(content for _, content in each if content is not None)  # skip any bookmark
        while len(written) < LARGE_EVENTS:
            written.extend(write(client, "large", LARGE, 20))
        quick = Reader("ndjson", port, before, "large")
        quick.read(2 * LARGE_EVENTS, written[-1])
        assert quick.seen == written
        grown = resident_bytes(process.pid) - idle_bytes
        assert grown < 5 * (len(slow) + 1) * CREDITS * len(LARGE), f"{grown / MIB:.0f} MiB more"
        for each in slow:
            received = (content["revision"] for _, content in each if content is not None)
            assert [
                revision for _, revision in zip(written[1:], received, strict=False)
            ] == written[1:]
            each.close()


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * 4096


@pytest.mark.slow
def test_a_reader_behind_retention_gets_compacted(tmp_path: Path) -> None:
    """The error names the first retained revision, from which the reader continues."""
    (port,) = free_port_numbers(1)
    with running_node(tmp_path) as endpoint, open_client(endpoint) as client:
        written = write(client, "live", b"x", 1_000)
        client.request("retention.cap", [100])
        until_sync(lambda: client.event(written[0]) is None)
        # Retention works in slices. Stop it, or it could overtake a reader for a second time.
        client.request("retention.cap", [1 << 40])
        with gateway_process(endpoint, f"127.0.0.1:{port}"):
            refused = Api(port)("GET", "/events/stream?pattern=live&after=1")
            assert (refused.status, refused.json["kind"]) == (410, "compacted")
            # An EventSource gets the event once, and stops when it reconnects with that id.
            resumed = Api(port)("GET", "/events/stream?pattern=live", Last_Event_ID="1")
            assert b"id: 01\nevent: error" in resumed.body
            assert Api(port)("GET", "/events/stream?pattern=live", Last_Event_ID="01").status == 410
            for kind in KINDS:
                reader = Reader(kind, port, 1)
                reader.read(3)
                (error,) = reader.errors
                assert error["kind"] == "compacted"
                reader.position = error["first_revision"] - 1
                reader.read(1_000, written[-1])
                assert reader.seen == [*range(error["first_revision"], written[-1] + 1)]
