"""A real node with two tenants, for tests of what a narrow token can reach.

Narrow tokens have grants for names that begin with `shop`. Everything else belongs to `vault`, and
its data contains `SECRET`. Many of the shop's names have the vault's state behind them.
"""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from random import Random
from typing import Any, Final

import trio

from cluster.cli.daemon import RealPorts
from cluster.core.access.operator_token import FILE
from cluster.core.config import load
from cluster.core.node.node import Node
from cluster.core.system.logs import NodeLog
from hooks.replicated.owners import namespace_of
from tests.cluster.raw_client import RawClient
from tests.cluster.served_node import ERROR, OK
from tests.harness.ports import free_ports
from tests.harness.servers.receiver import Receiver, responding, running_receiver
from tests.harness.waiting import until

SECRET: Final = "S3CR3T"
HIDDEN_NAME: Final = "whop-hidden"
"""Part of the name of a queue, a group and a topic. Grants that list names may show it."""
HOUR_MS: Final = 3_600_000
VAULT_LEASE: Final = 1
NEVER: Final = {"when": "3000h"}
SHOP_GRANTS: Final = (
    "keys.read:shop/", "keys.write:shop/", "topics.read:shop.>", "topics.publish:shop.>",
    "topics.respond:shop.>", "groups.use:shop*", "jobs.submit:shop*", "jobs.work:shop*",
    "jobs.manage:shop*", "schedules.write:shop*", "leases.use", "webhooks.manage:shop",
    "handlers.manage:*",
)  # fmt: skip
SYSTEM_GRANTS: Final = (
    "observe", "handlers", "webhooks.answers", "vetoes.write", "vetoes.override",
    "topics.read:hooks.>", "schedules.read:*", "leases.read", "leases.manage",
)  # fmt: skip

_DATA: Final = SECRET.encode()
_HANDLERS: Final = """
[hooks.webhooks]
open_networks = ["127.0.0.0/8"]
owner_networks = ["127.0.0.1/32"]
[[hooks.handlers]]
name = "direct"
pattern = "vault.direct"
type = "shell"
shell = true
command = "cat >&2; exit 1"
max_attempts = 1
[[hooks.handlers]]
name = "queued"
pattern = "vault.queued"
type = "shell"
shell = true
command = "cat >&2; exit 1"
max_attempts = 1
execution_mode = "job"
queue = "shop-events"
"""


class Caller:
    """One connection. It keeps everything that the node has sent to it."""

    def __init__(self, client: RawClient) -> None:
        self.client = client
        self.received: list[Any] = []
        self.last_id = 0

    async def send(self, name: str, *args: Any, trace: tuple[Any, ...] = ()) -> tuple[int, Any]:
        """Return the status and the value of a request's first response."""
        self.last_id += 1
        self.client.send([self.last_id, name, args, [0, 0, 30_000, *trace]])
        while True:
            message = await self.client.receive()
            assert message is not None, f"{name} closed the connection"
            self.received.append(message)
            if message[0] == self.last_id:
                return message[1], message[2]

    async def do(self, name: str, *args: Any, trace: tuple[Any, ...] = ()) -> Any:
        """Return the result of a request that must succeed."""
        status, value = await self.send(name, *args, trace=trace)
        assert status != ERROR, (name, value)
        return value

    async def missing_grant(self, name: str, *args: Any) -> str | None:
        """Return the grant for which a request is refused, or None."""
        status, value = await self.send(name, *args)
        return value[3].get("grant") if status == ERROR else None


class Tenants:
    """The node, its operator, and the receiver of its webhooks."""

    def __init__(self, node: Node, ports: RealPorts, port: int, receiver: Receiver) -> None:
        self.node = node
        self.receiver = receiver
        self.shop_url = f"{receiver.url}/shop"
        self.admin: Caller
        self.callers: list[Caller] = []
        self.moved_job = 0
        self._network = ports.network
        self._port = port

    async def connect(self, token: str) -> Caller:
        """Open a connection."""
        client = RawClient(await self._network.connect("127.0.0.1", self._port, None))
        client.send(["tremula", [1], {"token": token}])
        assert (await client.receive())[:2] == ["tremula", 1]
        self.callers.append(Caller(client))
        return self.callers[-1]

    async def caller(self, *grants: str) -> Caller:
        """Open a connection with a new token."""
        created = await self.admin.do("token.create", f"t{len(self.callers)}", grants)
        return await self.connect(created["token"])

    def rows(self, query: str, *bindings: Any) -> list[Any]:
        """Query the node's state."""
        return self.node.machine.connection.execute(query, bindings).fetchall()

    def dead_letters(self, group: str) -> list[int]:
        """Return the revisions of a group's dead letters."""
        query = "SELECT revision FROM dead_letters JOIN consumer_groups ON id = group_id"
        return [revision for (revision,) in self.rows(f"{query} WHERE name = ?", group)]

    def has_leaked_to_webhook(self) -> bool:
        """Return whether a secret was sent to the shop's URL."""
        received = self.receiver.received
        return any(each.path.endswith("/shop") and _DATA in each.body for each in received)


@asynccontextmanager
async def two_tenants(directory: Path) -> AsyncIterator[Tenants]:
    """Run the node for the time of the block."""
    numbers = free_ports()
    listen = "".join(f'{name} = "127.0.0.1:{port}"\n' for name, port in numbers._asdict().items())
    file = directory / "node.toml"
    file.write_text(f'[node]\nname = "a"\ndata_dir = "data"\n[listen]\n{listen}{_HANDLERS}')

    def echo(handler: BaseHTTPRequestHandler) -> None:
        is_secret = handler.path.endswith("/hook") and _DATA in receiver.received[-1].body
        # An owner may read the responses of its own receiver.
        is_secret = is_secret and "owned" not in receiver.received[-1].headers
        responding(410, X_Echo=SECRET if is_secret else "-")(handler)

    with running_receiver(echo) as receiver:
        async with trio.open_nursery() as nursery:
            ports, stop, stopped = RealPorts(nursery), trio.Event(), trio.Event()
            ports.random = Random(1)
            log = NodeLog(sys.stderr, node="a", level="error", format="text", wall_ms=ports.wall_ms)
            node = Node(load(file, {}), ports, log)
            tenants = Tenants(node, ports, numbers.client, receiver)

            async def serve() -> None:
                await node.run(stop)
                stopped.set()

            nursery.start_soon(serve)
            try:
                await until(lambda: node.readiness_problem() is None)
                operator = (directory / "data" / FILE).read_text().strip()
                tenants.admin = await tenants.connect(operator)
                await node.client.submit("etcd.declare", ["a", "http://127.0.0.1:2379"])
                for add in (_add_jobs, _add_handlers, _add_groups, _add_the_rest):
                    await add(tenants)
                yield tenants
            finally:
                for caller in tenants.callers:
                    caller.client.session.close()
                stop.set()
                await stopped.wait()
            nursery.cancel_scope.cancel()  # what the network left running


async def _publish(admin: Caller, topic: str) -> int:
    data = ["k", b"own"] if topic.startswith("shop.") else [SECRET, _DATA, None, {"h": SECRET}]
    trace = () if topic.startswith("shop.") else (SECRET,)
    return int(await admin.do("publish", topic, *data, trace=trace))


async def _fail(admin: Caller, group: str, *verdicts: str, error: str = SECRET) -> None:
    """Fetch one event for each verdict, and settle it with that verdict."""
    await admin.do("group.join", group, f"{group}-m", HOUR_MS)
    token, _, items, _ = await admin.do("group.fetch", group, f"{group}-m", len(verdicts), 1 << 20)
    settlements = [
        [item[1][0], token, verdict, error if verdict == "dead" else [0, error]]
        for item, verdict in zip(items, verdicts, strict=True)
    ]
    assert await admin.do("group.settle", group, f"{group}-m", settlements, []) == []


async def _add_handlers(tenants: Tenants) -> None:
    """Have two handlers and five webhooks fail. Three of the webhooks then lose their pattern."""
    admin = tenants.admin
    started = "SELECT 1 FROM consumer_groups WHERE name IN ('hook.direct', 'hook.queued')"
    await until(lambda: len(tenants.rows(started)) == 2)
    webhooks = ("ep_vault", "ep_shop", "ep_gone", "ep_vault--a", "ep_shop--was")
    definition = {"url": tenants.receiver.url, "pattern": "vault.direct", "retry_count": 0}
    for name in webhooks:
        owner = namespace_of(name.removeprefix("ep_"))
        headers = {"Owned": "yes"} if owner == "shop" else None
        await admin.do(
            "webhook.create", {**definition, "owner": owner, "headers": headers}, {"name": name}
        )
    hidden = {"url": f"{tenants.shop_url}/{HIDDEN_NAME}", "pattern": "x", "owner": "shoq"}
    await admin.do("webhook.create", hidden, {"name": HIDDEN_NAME})
    await _publish(admin, "vault.direct")
    await _publish(admin, "vault.queued")
    groups = ["job.shop-events", *(f"hook.{name}" for name in ("direct", *webhooks))]
    await until(lambda: all(map(tenants.dead_letters, groups)))
    for name in ("ep_shop", "ep_gone"):
        await admin.do("webhook.recover", name, 0)
    await until(lambda: all(map(tenants.dead_letters, groups)))
    await admin.do("webhook.update", "ep_shop", {"pattern": "shop.hook"})
    await admin.do("webhook.update", "ep_shop--was", {"pattern": "shop.hook"})
    await admin.do("webhook.delete", "ep_gone")
    await admin.do("hooks.trigger", "vault.queued", SECRET, SECRET)


async def _add_groups(tenants: Tenants) -> None:
    admin = tenants.admin
    competing = {"mode": "competing", "lease_ms": HOUR_MS}
    patterns = {
        "shop-own": "shop.>", "shop-kv": "hooks.kv.>", "shop-was": "hooks.kv.>",
        "shop-pending": "vault.>", "shop-gone": "vault.>", "job.shop-fake": "vault.>",
        "vault": "vault.>",
    }  # fmt: skip
    for group, pattern in patterns.items():
        await admin.do("group.define", group, pattern, 1, "latest", 1, competing)
    for group, pattern in (("shop-part", "vault.>"), ("shop-plain", "shop.>"), (HIDDEN_NAME, "x")):
        await admin.do("group.define", group, pattern, 1, "latest", 1)
        await admin.do("group.join", group, f"{group}-m", HOUR_MS)
    for number in range(3):
        await admin.do("put", f"vault/{SECRET}{number}", _DATA)
        await _publish(admin, "shop.order")
        revision = await _publish(admin, "vault.order")
    await _fail(admin, "shop-own", "dead", "dead", "nack", error="own")
    await _fail(admin, "shop-pending", "nack")
    for group in ("shop-kv", "shop-was", "shop-gone", "job.shop-fake", "vault"):
        await _fail(admin, group, "dead", "dead", "nack")
        await admin.do("dlq.redrive", group, tenants.dead_letters(group)[:1])
    await admin.do("replay.start", "shop-part", revision, revision, {"key": SECRET})
    await until(lambda: tenants.rows("SELECT 1 FROM replays WHERE state = 'done'"))
    for group in ("shop-was", "shop-pending"):
        await admin.do("group.define", group, "shop.>", 1, "latest", 2)
    await admin.do("group.define", "shop-part", "shop.>", 1, "latest", 2)
    await admin.do("group.remove", "shop-gone")


async def _add_jobs(tenants: Tenants) -> None:
    admin = tenants.admin
    for queue in ("shop", "shop-other", "vault", HIDDEN_NAME):
        await admin.do("queue.define", queue, {"lease_ms": HOUR_MS})
    tenants.moved_job, _ = await admin.do("job.submit", "shop", "n", b"own")
    await admin.do("job.move", "shop", [tenants.moved_job], "vault")
    submit = [["job.submit", ["vault", "n", _DATA]]]
    await admin.do("schedule.add", "vault", NEVER, submit, {"pause_after": 1})
    await admin.do("schedule.add", "shop-jobs", NEVER, submit)
    await admin.do("schedule.run", "shop-jobs")
    await _fail(admin, "job.vault", "dead", "dead")
    await admin.do("job.submit", "vault", "n", _DATA)
    await admin.do("schedule.add", "shop-reset", NEVER, [["put", ["vault/a", _DATA]]])
    await admin.do("schedule.add", "shop-own", NEVER, [["put", ["shop/a", b"own"]]])
    for name in ("shop-jobs", "shop-reset"):
        await admin.do("schedule.pause", name)
    forger = await tenants.caller("jobs.submit:shop")
    forged = ["shop", "n", b"own", None, {"schedule": "vault", "slot-ms": "1"}]
    for _ in range(3):
        await forger.do("job.submit", *forged, trace=("vault@1", None, 1))
    assert await forger.missing_grant("get", f"vault/{SECRET}")


async def _add_the_rest(tenants: Tenants) -> None:
    admin = tenants.admin
    await admin.do("put", "vault/a", _DATA)
    await admin.do("put", "shop/a", b"own")
    await admin.do("lock.acquire", "vault/lock/9", _DATA, HOUR_MS)
    await admin.do("lease.grant", HOUR_MS, VAULT_LEASE)
    for key in ("shop/leased", f"vault/leased/{SECRET}"):
        await admin.do("put", key, b"", None, None, VAULT_LEASE)
    for topic in (f"vault.{HIDDEN_NAME}", "shop.order"):
        await admin.do("publish_later", topic, None, b"", None, None, None, HOUR_MS)
        await admin.do("emit", topic, None, b"", None, None, None, HOUR_MS)
    await admin.do("veto.set", {"name": "numbers", "keys": "vault/S", "schema": {"type": "number"}})
    assert (await admin.send("put", f"vault/{SECRET}", f'"{SECRET}"'.encode()))[0] != OK
    await admin.do("veto.override", SECRET, "put", [f"vault/{SECRET}", _DATA])
    await admin.do("veto.set", {"name": "asks", "keys": "vault/", "ask": "shop.ask"})
    await admin.do("veto.disable", "asks")
    await until(lambda: len(tenants.dead_letters("job.shop-events")) == 2)
    events = tenants.node.read_events
    await until(lambda: any(e.topic == "hooks.audit.refused" for e in events(1, 1_000, 1 << 24)))
