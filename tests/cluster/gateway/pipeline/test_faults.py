"""Tests for responses when a gateway handler fails because of a bug or after a commit."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from cluster.gateway.requests.route_call import STREAM_PATH
from tests.cluster.gateway.live import LiveGateway, head, live_gateway
from tests.harness.gateways import TIMEOUT_S
from tests.harness.waiting import until_sync

PLANTED = """
import logging
from pathlib import Path
from tremula import AsyncioClient
from tremula import Overloaded
from cluster.gateway.requests.route_call import RouteCall
from cluster.gateway.routes import keys, streams

def bug(*arguments):
    raise ZeroDivisionError("planted")

async def refuse(*arguments, **options):
    raise Overloaded("planted")

ask = RouteCall.send_request
RouteCall.send_request = lambda self, name, *rest: (
    refuse() if name in ("queue.show", "get") else ask(self, name, *rest)
)
AsyncioClient.reply = refuse
keys._txn_arguments = streams.event_of = bug
logging.getLogger("tremula.http").addHandler(logging.FileHandler(Path(__file__).with_name("log")))
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("planted")


@pytest.fixture(scope="module")
def planted(folder: Path) -> Iterator[LiveGateway]:
    """Run a gateway with planted failures. It inherits the module path of its node."""
    (folder / "sitecustomize.py").write_text(PLANTED)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        with live_gateway(folder) as live:
            yield live


@pytest.mark.slow
def test_a_bug_fails_only_its_request(planted: LiveGateway, folder: Path) -> None:
    """Each bug is logged and counted, whether in a request, a stream or a WebSocket."""
    after = planted.client.publish("news", b"") - 1
    with planted.connect() as connection:
        connection.socket.sendall(head("POST", "/txn") + head("GET", "/whoami"))
        failed = connection.read()
        assert (failed.status, failed.json["outcome"]) == (500, "unknown")
        assert connection.read().status == 200
        connection.socket.sendall(head("GET", f"/events/stream?pattern=news&after={after}"))
        assert not connection.file.read().endswith(b"0\r\n\r\n")  # aborted, with no final chunk
    with connect(f"ws://127.0.0.1:{planted.api.port}{STREAM_PATH}") as page:
        page.send(json.dumps({"subscribe": {"id": 1, "pattern": "news", "after": after}}))
        with pytest.raises(ConnectionClosed, match="1011"):
            [page.recv(TIMEOUT_S) for _ in range(3)]
    assert planted.api("GET", "/health").json["gateway"] == {"faults": 3}
    assert (folder / "log").read_text().count("ZeroDivisionError: planted") == 3
    until_sync(lambda: planted.node.gateway.faults == 3)


def test_a_failed_second_step_does_not_change_the_outcome(planted: LiveGateway) -> None:
    """A committed request is not reported as refused because a later read failed."""
    assert planted.api("POST", "/requests/prices?wait=5", b"").status == 202
    assert planted.api("PUT", "/queues/mail", {}).json == {"queue": "mail"}
    assert planted.api("PUT", "/kv/a", b"", If_Match='"1"').status == 412


def test_a_refused_fetch_creates_no_queue(planted: LiveGateway) -> None:
    """Only a valid fetch creates its queue."""
    with planted.unchanged():
        for fields in ({"member": "two words"}, {"member": "w", "limit": 10**6}):
            assert planted.api("POST", "/queues/new/fetch", fields).status == 400
