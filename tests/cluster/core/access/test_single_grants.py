"""Each documented grant is enough for its whole task, and a missing grant is reported."""

import json
import shlex
from collections.abc import Iterator
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import trio

from cluster.core.access.operator_token import FILE
from cluster.core.node.node import Node
from tests.harness.cli_node import run, running_node
from tests.harness.gateways import gateway_process
from tests.harness.ports import free_port_numbers
from tests.harness.waiting import until, until_sync
from tests.hooks.workers.teams import Worker
from tremula import job
from tremula.client import ClientOptions, open_trio_client
from tremula.client.blocking import BlockingClient, open_client
from tremula.effects import put
from tremula.errors import Forbidden, JobFailed, Unauthorized
from tremula.net.address import parse_address

HANDLER = '[[hooks.handlers]]\nname = "h"\npattern = "h.>"\ntype = "shell"\ncommand = "true"\n'


class Cluster:
    """A node with an administrator's client."""

    def __init__(self, endpoint: str, admin: BlockingClient) -> None:
        self.endpoint = endpoint
        self.admin = admin
        self._numbers = count()

    def token(self, *grants: str, name: str = "") -> str:
        name = name or f"t{next(self._numbers)}"
        return str(self.admin.request("token.create", [name, grants])["token"])

    def client(self, *grants: str, name: str = "") -> BlockingClient:
        token = self.token(*grants, name=name)
        return open_client(self.endpoint, options=ClientOptions(token=token))


async def deploy_hook(endpoint: str, options: ClientOptions) -> None:
    """Let a worker deploy the handler `own`, and leave."""
    worker = Worker([{"name": "own", "pattern": "orders.>"}], None)
    async with (
        open_trio_client([parse_address(endpoint)], options=options) as client,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(worker.run, client)
        await until(lambda: worker.is_ready)
        worker.drain()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run a node that has a key, an event, a request, a schedule and a dead job."""
    folder = tmp_path_factory.mktemp("node")
    with running_node(folder, HANDLER) as endpoint:
        options = ClientOptions(token=(folder / "data" / FILE).read_text().strip())
        with open_client(endpoint, options=options) as admin:
            admin.put("app/a", "1")
            admin.publish("orders.new", "1")
            admin.emit("orders.price", "1", reply_within="1h")
            admin.schedules.add("yearly", "0 0 1 1 *", put("app/b", "1"))
            admin.submit("mail", "send")
            with admin.jobs("mail") as jobs:
                next(jobs).give_up("no")
            trio.run(deploy_hook, endpoint, options)
            yield Cluster(endpoint, admin)


TASKS = {
    "keys.read:app/": "kv get app/a; kv list app/; kv list app/ --count; kv export app/;"
    " kv watch app/ --from earliest --count 1",
    "keys.write:app/": "kv put app/c 1; kv delete app/c; kv import {keys}",
    "topics.read:orders.>": "sub orders.> --from earliest --count 1;"
    " request listen orders.> --from earliest --count 1; event query --pattern orders.>;"
    " event export --pattern orders.>",
    "topics.publish:orders.>": "pub orders.new 1; pub orders.new 1 --delay 1h;"
    " request send orders.ask 1 --within 1h; event import {events}",
    "groups.use:g topics.read:orders.>": "group create g orders.> --from earliest;"
    " group consume g --count 1; group describe g; group pause g; group resume g;"
    " group seek g earliest; event replay g --from 1 --wait; dlq list g; dlq export g;"
    " group delete g --force",
    "jobs.submit:new": "job submit new send 1",
    "jobs.read:mail": "job list mail; job show mail {dead}; dlq list mail; dlq export mail;"
    " dlq list mail --by-error; dlq show mail {dead}; hook story {dead}",
    "jobs.manage:other": "queue set other --lease 1m; queue pause other; queue resume other;"
    " job cancel other --all --yes; job retry other --all --yes; dlq redrive other --all;"
    " dlq purge other --all; queue definitions other --prune; queue remove other",
    "schedules.read:yearly": "schedule show yearly; schedule next yearly",
    "schedules.write:s keys.write:app/": "schedule add s 1h --put app/s; schedule run s;"
    " schedule pause s; schedule resume s; schedule remove s",
    "observe": "status; member list; topic list; group list; queue list; hook list; hook info h;"
    " hook metrics; veto list; webhook list; retention list; event replays",
    "handlers": "hook disable h; hook enable h; hook trigger h.x 1",
    "handlers.manage:own topics.read:orders.>": "hook list; hook info own; hook metrics;"
    " hook history own; hook explain --topic orders.new; hook disable own; hook enable own;"
    " hook map; hook story k; hook activity own;"
    " group pause hook.own; group resume hook.own; group describe hook.own; dlq list own;"
    " dlq redrive own --all; dlq purge own --all; hook release own",
    "webhooks.manage:acme topics.read:acme.>": "webhook create https://127.0.0.1:9/ --name w"
    " --events acme.>; webhook list; webhook show w; webhook update w --set timeout=5s;"
    " webhook rotate w; webhook disable w; webhook enable w; webhook deliveries w; dlq list w;"
    " webhook recover w --since 1h; webhook delete w",
    "vetoes.write": "veto set v true --keys v/; veto disable v; veto enable v; veto remove v",
}


@pytest.mark.parametrize("grants", TASKS)
def test_commands_need_only_the_documented_grants(
    cluster: Cluster, grants: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No command asks for `observe` or another grant just for a hint or the cluster ID."""
    denied: list[str] = []
    monkeypatch.setattr(Node, "report_refusal", lambda node, principal, grant: denied.append(grant))
    environment = {
        "TREMULA_ENDPOINTS": cluster.endpoint,
        "TREMULA_TOKEN": cluster.token(*grants.split()),
    }
    keys, events = tmp_path / "keys.csv", tmp_path / "events.ndjson"
    keys.write_text("key,value\napp/d,1\n")
    event = {"specversion": "1.0", "id": "1", "source": "test", "type": "orders.new", "data": 1}
    events.write_text(json.dumps(event) + "\n")
    (dead,) = cluster.admin.queue("mail").find(state="dead")
    commands = TASKS[grants].format(keys=keys, events=events, dead=dead).split(";")
    ran = {each: run(*shlex.split(each), environment=environment) for each in commands}
    assert {each: result.err for each, result in ran.items() if result.code} == {}
    assert denied == []


def test_a_worker_creates_its_queue_and_hears_only_its_cancellations(cluster: Cluster) -> None:
    """The lease is never extended in this test, so only the subscription can deliver the news."""
    admin = cluster.admin
    with cluster.client("jobs.work:early") as client, client.jobs("early") as jobs:
        until_sync(lambda: "early" in [queue["queue"] for queue in admin.queues()])
        with pytest.raises(Forbidden, match=r"jobs\.manage:early"):
            client.queue("early").define(lease="1h")
        admin.queue("early").define(lease="1h")
        submitted = admin.submit("early", "send")
        job = next(jobs)
        submitted.cancel()
        until_sync(lambda: job.cancelled)
        with pytest.raises(Forbidden, match=r"jobs\.read:mail"):
            client.request("subscribe", ["hooks.job.cancelling", "latest", 1, None, "mail"])


@pytest.mark.slow
def test_an_http_worker_creates_its_queue(cluster: Cluster) -> None:
    """It fetches before the queue exists, and then completes a job."""
    headers = {"Authorization": f"Bearer {cluster.token('jobs.work:web')}"}
    (port,) = free_port_numbers(1)
    with gateway_process(cluster.endpoint, f"127.0.0.1:{port}"):

        def post(action: str, **body: object) -> Any:
            connection = HTTPConnection("127.0.0.1", port)
            text = json.dumps({"member": "w", **body})
            connection.request("POST", f"/api/v1/queues/web/{action}", text, headers)
            found = json.load(connection.getresponse())
            connection.close()
            return found

        assert post("fetch") == {"events": []}
        submitted = cluster.admin.submit("web", "send")
        (job,) = post("fetch")["events"]
        post("settle", answers=[{"receipt": job["receipt"], "result": 1}])
        assert submitted.wait() == 1


@pytest.mark.slow
def test_a_team_inspects_its_handler_over_http(cluster: Cluster) -> None:
    """The history comes from all nodes, although the team may not list them."""
    token = cluster.token("handlers.manage:own", "topics.read:orders.>")
    statuses = {"": 200, "/own": 200, "/own/history": 200, "/h": 403, "/h/history": 403}
    (port,) = free_port_numbers(1)
    with gateway_process(cluster.endpoint, f"127.0.0.1:{port}"):
        for path, status in statuses.items():
            connection = HTTPConnection("127.0.0.1", port)
            connection.request(
                "GET", f"/api/v1/handlers{path}", None, {"Authorization": f"Bearer {token}"}
            )
            assert connection.getresponse().status == status, path
            connection.close()


def test_effects_without_a_grant_fail_only_their_job(cluster: Cluster) -> None:
    """The job is dead with the reason, and the worker continues."""
    first, second = (cluster.admin.submit("effects", "send") for _ in range(2))
    with cluster.client("jobs.work:effects") as client, client.jobs("effects") as jobs:
        with pytest.raises(Forbidden):
            next(jobs).complete(effects=[put("secret", "1")])
        next(jobs).complete(2)
    with pytest.raises(JobFailed, match=r"lacks the grant keys\.write:secret"):
        first.wait()
    assert second.wait() == 2


def test_a_partitioned_consumer_reports_effects_without_a_grant(cluster: Cluster) -> None:
    """The acknowledgement and the loop both raise."""
    with cluster.client("groups.use:p", "topics.read:orders.>") as client:
        client.group("p").create("orders.new", start="earliest")
        with client.group("p").consume(auto_ack=False) as deliveries:
            with pytest.raises(Forbidden):
                next(deliveries).ack([put("secret", "1")])
            with pytest.raises(Forbidden):
                list(deliveries)


@pytest.mark.parametrize("grant", ["observe", "jobs.read:mail", "jobs.submit:mail"])
def test_a_worker_without_its_grant_raises(cluster: Cluster, grant: str) -> None:
    """It does not wait for jobs that it can never take."""
    with cluster.client(grant) as client, pytest.raises(Forbidden):
        client.work("mail", [job("mail", name="send")(lambda context: None)])


def test_a_waiting_worker_raises_when_its_token_is_revoked(cluster: Cluster) -> None:
    """The loop of fetches does not retry the error."""
    with cluster.client("jobs.work:mail", name="revoked") as client, client.jobs("mail") as jobs:
        until_sync(lambda: cluster.admin.queue("mail").info()["workers"])
        cluster.admin.request("token.revoke", ["revoked"])
        with pytest.raises(Unauthorized):
            next(jobs)
