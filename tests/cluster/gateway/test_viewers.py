"""Tests for viewers: streams with tickets, which share one connection to the nodes."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import trio
from websockets.exceptions import ConnectionClosedError, InvalidStatus
from websockets.sync.client import connect

from cluster.core.node.node import Node
from cluster.gateway.requests.route_call import STREAM_PATH
from tests.cluster.gateway.http_client import Api
from tests.harness.cli_node import running_node
from tests.harness.gateways import TIMEOUT_S, gateway_process
from tests.harness.ports import free_port_numbers
from tests.harness.processes import RealCluster
from tests.harness.waiting import until_sync
from tests.upgrades.releases import restart
from tremula import Client, open_client
from tremula.client import ClientOptions
from tremula.effects import publish

LIMITS = (
    "viewers_max=12",
    "connections_max=8",
    "address_connections_max=8",
    "caller_streams_max=2",
)


class Site(NamedTuple):
    """A gateway behind a proxy, and a client with all rights."""

    api: Api
    admin: Client

    def ticket(self, name: str, pattern: str = "room", **fields: Any) -> str:
        """Return a ticket of a new token."""
        token = self.admin.tokens.create(name, [f"topics.read:{pattern}"])["token"]
        body = {"pattern": pattern, **fields}
        return str(
            self.api("POST", "/tickets", body, Authorization=f"Bearer {token}").json["ticket"]
        )

    def socket_url(self, ticket: str) -> str:
        return f"ws://127.0.0.1:{self.api.port}{STREAM_PATH}?ticket={ticket}"

    def first_id(self, ticket: str) -> str:
        """Open a stream as an EventSource does, and close it after its first message."""
        with closing(HTTPConnection("127.0.0.1", self.api.port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", f"{STREAM_PATH}?pattern=room&ticket={ticket}")
            with connection.getresponse() as response:
                return response.readline().decode().removeprefix("id: ").strip()

    @contextmanager
    def view(
        self, ticket: str, query: str = "pattern=room", headers: dict[str, str] | None = None
    ) -> Iterator[Iterator[Any]]:
        """Open a stream, and yield its events' revisions and the kind of its error."""
        with closing(HTTPConnection("127.0.0.1", self.api.port, timeout=TIMEOUT_S)) as connection:
            headers = {"Accept": "application/x-ndjson", **(headers or {})}
            connection.request("GET", f"{STREAM_PATH}?{query}&ticket={ticket}", None, headers)
            with connection.getresponse() as response:
                assert response.status == 200, response.read()
                yield (
                    each["event"]["revision"] if "event" in each else each["error"]["kind"]
                    for each in map(json.loads, response)
                    if "bookmark" not in each
                )


@contextmanager
def site_at(endpoint: str, data: Path) -> Iterator[Site]:
    (port,) = free_port_numbers(1)
    operator = ClientOptions(token=(data / "operator-token").read_text().strip())
    options = ["--trusted-proxy", "127.0.0.1", *(f"--limit={each}" for each in LIMITS)]
    with (
        open_client(endpoint, options=operator) as admin,
        gateway_process(endpoint, f"127.0.0.1:{port}", *options),
    ):
        admin.tokens.create("first", ["observe"])
        yield Site(Api(port), admin)


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Site, Node]]:
    folder, nodes = tmp_path_factory.mktemp("viewers"), list[Node]()
    with running_node(folder, "", nodes.append) as at, site_at(at, folder / "data") as site:
        yield site, nodes[0]


@pytest.fixture
def site(served: tuple[Site, Node]) -> Iterator[Site]:
    """No stream of a test may remain on the node."""
    site, node = served
    yield site
    until_sync(lambda: node.server is not None and not node.server.ticket_streams.active)


@pytest.mark.slow
def test_a_ticket_ends_alone(site: Site, served: tuple[Site, Node]) -> None:
    """Revocation and expiry end one stream each, and the shared connection stays."""
    server = served[1].server
    assert server is not None
    with (
        site.view(site.ticket("revoked")) as revoked,
        site.view(site.ticket("changed")) as changed,
        site.view(site.ticket("widened")) as widened,
        site.view(site.ticket("brief", lifetime_ms=2_000)) as brief,
    ):
        (shared,) = {stream.caller for stream in [*server.streams.active]}
        site.admin.tokens.revoke("revoked")
        site.admin.tokens.change("changed", ["observe"])
        site.admin.tokens.change("widened", ["topics.read:>"])
        assert [*brief] == ["unauthorized"]
        revision = site.admin.publish("room", b"")
        assert ([*revoked], [*changed], next(widened)) == (
            ["unauthorized"],
            ["forbidden"],
            revision,
        )
        assert {stream.caller for stream in [*server.streams.active]} == {shared}


def test_a_socket_is_closed_after_its_ticket_is_revoked(site: Site) -> None:
    """It would otherwise keep a viewer's slot."""
    with connect(site.socket_url(site.ticket("socket"))) as page:
        page.send(json.dumps({"subscribe": {"id": 1, "pattern": "room"}}))
        assert "bookmark" in json.loads(page.recv(TIMEOUT_S))
        site.admin.tokens.revoke("socket")
        site.admin.publish("room", b"")
        assert json.loads(page.recv(TIMEOUT_S))["error"]["kind"] == "unauthorized"
        with pytest.raises(ConnectionClosedError, match="1008"):
            page.recv(TIMEOUT_S)


def test_the_ticket_of_a_deleted_job_reports_that(site: Site) -> None:
    """It does not reveal whether another job exists."""
    token = site.admin.tokens.create("web", ["jobs.read:deleted"])["token"]
    job_id, _ = site.admin.request("job.submit", ["deleted", "job", b""])
    path = f"/queues/deleted/jobs/{job_id}/ticket"
    ticket = site.api("POST", path, {}, Authorization=f"Bearer {token}").json["ticket"]
    site.admin.request("queue.remove", ["deleted"])
    path = f"/events/stream?pattern=hooks.job.output&ticket={ticket}&key="
    own, other = (site.api("GET", f"{path}{key}") for key in (job_id, job_id + 1))
    assert (own.status, own.json["code"], other.status) == (404, "unknown_job", 403)


def test_a_shared_connection_lends_no_rights(site: Site) -> None:
    """Each viewer has only the rights of its own ticket."""
    with site.view(site.ticket("wide", "room")):
        narrow = site.ticket("narrow", "lobby")
        assert site.api("HEAD", f"/events/stream?pattern=room&ticket={narrow}").status == 403
        assert site.api("HEAD", "/events/stream?pattern=room&ticket=trt_x").status == 401
        with pytest.raises(InvalidStatus, match="401"):
            connect(site.socket_url("trt_x"))


@pytest.mark.slow
def test_a_quiet_viewer_passes_other_keys(site: Site) -> None:
    """Its bookmarks advance, although the node sends them only when something has changed."""
    ticket = site.ticket("quiet", key="42")
    with closing(HTTPConnection("127.0.0.1", site.api.port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", f"{STREAM_PATH}?pattern=room&key=42&heartbeat=1&ticket={ticket}")
        with connection.getresponse() as response:
            other = site.admin.publish("room", b"", key="421")
            positions = (int(line.removeprefix(b"id: ")) for line in response if line.strip())
            assert any(each >= other for each in islice(positions, TIMEOUT_S))


def test_viewers_have_a_limit_of_their_own(site: Site) -> None:
    """More than `connections_max` fit, the next is refused, and other callers are served."""
    tickets = [site.ticket(f"crowd-{number}") for number in range(7)]
    token = site.admin.tokens.create("other", ["observe"])["token"]

    def refusal(ticket: str) -> tuple[int, str]:
        response = site.api("GET", f"/events/stream?pattern=room&ticket={ticket}")
        return response.status, response.json["detail"].partition("(")[2].partition(")")[0]

    with ExitStack() as stack:
        views = [stack.enter_context(site.view(each)) for each in tickets[:5] * 2]
        assert refusal(tickets[0]) == (429, "caller_streams_max")
        views += [stack.enter_context(site.view(each)) for each in tickets[5:6] * 2]
        assert refusal(tickets[6]) == (429, "viewers_max")
        assert site.api("GET", "/whoami", Authorization=f"Bearer {token}").status == 200
        revision = site.admin.publish("room", b"")
        assert {next(each) for each in views} == {revision}


def test_viewers_may_connect_before_any_sends_its_request(site: Site) -> None:
    """A proxy does that after a restart. Other callers are still held to `connections_max`."""
    tickets = [site.ticket(f"burst-{number}") for number in range(5)] * 2
    with ExitStack() as stack:
        connections = [
            HTTPConnection("127.0.0.1", site.api.port, timeout=TIMEOUT_S) for _ in range(11)
        ]
        for connection in connections:
            stack.enter_context(closing(connection)).connect()
        other = connections.pop()
        other.request("GET", "/livez")
        assert stack.enter_context(other.getresponse()).status == 503
        for connection, ticket in zip(connections, tickets, strict=True):
            connection.request("GET", f"{STREAM_PATH}?pattern=room&ticket={ticket}")
            assert stack.enter_context(connection.getresponse()).status == 200


@pytest.mark.slow
def test_a_stalled_viewer_holds_no_other(site: Site) -> None:
    """It lags by more than all buffers hold, and later gets everything."""
    ticket, revisions = site.ticket("stalled", "large"), list[int]()
    with site.view(ticket, "pattern=large") as stalled, site.view(ticket, "pattern=large") as quick:
        for _ in range(16):
            first, count = site.admin.publish_batch([publish("large", b"x" * 65_536)] * 20)
            revisions += range(first, first + count)
            assert [next(quick) for _ in range(count)] == revisions[-count:]
        assert [next(stalled) for _ in revisions] == revisions


@pytest.mark.slow
def test_a_viewer_of_large_events_has_few_credits(site: Site, served: tuple[Site, Node]) -> None:
    """Thousands of stalled viewers would otherwise fill the gateway's memory."""
    server = served[1].server
    assert server is not None
    with site.view(site.ticket("sizes", "sizes"), "pattern=sizes") as events:
        (stream,) = server.ticket_streams.active
        for size, expected in ((1, range(32, 65)), (70_000, range(1, 3)), (1, range(32, 65))):
            for _ in range(70):
                revision = site.admin.publish("sizes", b"x" * size)
                assert next(events) == revision
            until_sync(lambda wanted=expected: stream.subscription.credits in wanted)


@pytest.mark.slow
def test_stale_tickets_lock_out_no_verified_one(tmp_path: Path) -> None:
    """Many browsers may share an address, and the status 429 closes an EventSource for good."""
    with running_node(tmp_path, "") as at, site_at(at, tmp_path / "data") as site:
        tickets = [site.ticket("opener"), site.ticket("guest")]

        def status(ticket: str) -> int:
            return site.api("HEAD", f"/events/stream?pattern=room&ticket={ticket}").status

        assert [*map(status, tickets)] == [200, 200]
        for ticket in tickets:
            for _ in range(100):
                if status("trt_stale") == 429:
                    break
            assert status(ticket) == 200


@pytest.mark.slow
async def test_streams_open_during_an_outage(tmp_path: Path) -> None:
    """An error status would close an EventSource. No event after the status is missed, even if the
    connection is cut before the first bookmark."""
    cluster = RealCluster(tmp_path, ["a"])

    def run() -> None:
        with site_at(str(cluster.endpoint("a")), cluster.nodes["a"].data_dir) as site:
            ticket, other, third = map(site.ticket, ("resumed", "new", "cut"))
            seen, missed = (site.admin.publish("room", b"") for _ in range(2))
            site.first_id(third)
            with site.view(ticket), site.view(other), ExitStack() as stack:
                trio.from_thread.run(cluster.kill, "a")
                views = site.view(ticket, headers={"Last-Event-ID": str(seen)}), site.view(other)
                with ThreadPoolExecutor() as threads:
                    cut = threads.submit(site.first_id, third)
                    resumed, new = threads.map(stack.enter_context, views)
                trio.from_thread.run(cluster.start, "a")
                revision = site.admin.publish("room", b"")
                assert (next(resumed), next(resumed), next(new)) == (missed, revision, revision)
                with site.view(third, headers={"Last-Event-ID": cut.result()}) as again:
                    assert next(again) == revision

    async with cluster:
        await trio.to_thread.run_sync(run)


@pytest.mark.slow
async def test_viewers_move_to_another_connection(tmp_path: Path) -> None:
    """The shared client cannot reconnect after the ticket that has opened it is revoked."""
    cluster = RealCluster(tmp_path / "cluster", ["a"])

    def run(site: Site) -> None:
        with (
            site.view(site.ticket("opener")) as opener,
            site.view(site.ticket("guest"), "pattern=room&key=42") as guest,
        ):
            site.admin.tokens.revoke("opener")
            assert [*opener] == ["unauthorized"]
            trio.from_thread.run(restart, cluster, "a", {})
            site.admin.publish("room", b"", key="421")
            revision = site.admin.publish("room", b"", key="42")
            assert next(guest) == revision
            site.admin.tokens.revoke("guest")
            assert [*guest] == ["unauthorized"]

    def run_with_gateway() -> None:
        with site_at(str(cluster.endpoint("a")), cluster.nodes["a"].data_dir) as site:
            run(site)

    async with cluster:
        await trio.to_thread.run_sync(run_with_gateway)
