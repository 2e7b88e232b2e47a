"""The servers of the soak, and what its features share."""

import os
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Final

import httpx
import trio

from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import NAMES, RealCluster
from tests.harness.servers.collector import exporter_environment
from tests.harness.servers.receiver import Receiver, responding, running_receiver
from tremula.client import TrioClient

SECRET: Final = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
KEPT_MS: Final = 60_000
"""How long events and finished jobs are kept, so that they stop growing early in the warm-up."""
BALLAST_MIB: Final = 36
"""More than the page cache of the state, which would otherwise grow with every new page."""
COMMON: Final = """
[log]
level = "warning"
[raft]
heartbeat = "250ms"
election_timeout_min = "2s"
election_timeout_max = "4s"
log_entries_max = 2000
log_bytes_max = 4194304
"""
SETTINGS: Final = """
[gateway]
listen = "127.0.0.1:{port}"
certificate = "certificates/{node}.crt"
key = "certificates/{node}.key"
[limits.gateway]
callers_max = 8
[backup]
directory = "backups-{node}"
interval = "{backup_s}s"
keep = 2
[[webhooks.incoming]]
path = "/hooks/github"
sender = "github"
secret_file = "secret"
token_file = "token"
topic = "github.>"
[hooks]
modules = ["proofs.soak.handlers"]
[hooks.webhooks]
open_networks = ["127.0.0.0/8"]
[[hooks.handlers]]
name = "shell"
pattern = "shell.run"
type = "shell"
command = ["sh", "-c", "cat > {folder}/shell.out"]
[[hooks.handlers]]
name = "file"
type = "file"
template = "file.j2"
path = "file-{node}.out"
[[hooks.handlers]]
name = "forward"
type = "forward"
pattern = "forwarded.>"
target_cluster = "{target}"
[[hooks.schedules]]
name = "tick"
when = "5s"
publish = "timed.tick"
[[hooks.veto]]
name = "totals"
keys = "orders/"
require = "json.total > 0"
"""
_numbers: Final = count(1)


@dataclass(frozen=True, kw_only=True)
class Site:
    """Three nodes with gateways, the node that they forward to, and the receivers."""

    cluster: RealCluster
    target: RealCluster
    clients: list[TrioClient]  # one for each node, which stays connected
    target_client: TrioClient
    gateways: list[str]
    gateway_tls: ssl.SSLContext
    token: str
    metered_token: str
    backup_interval_s: int
    receiver: Receiver
    collector: Receiver

    @property
    def folder(self) -> Path:
        return self.cluster.folder

    def http(self, number: int, token: str | None = None) -> httpx.AsyncClient:
        """Return a new HTTP client for one of the gateways."""
        return httpx.AsyncClient(
            base_url=self.gateways[number % len(self.gateways)],
            headers={"Authorization": f"Bearer {token or self.token}"},
            verify=self.gateway_tls,
            trust_env=False,
            timeout=None,
        )

    async def cli(self, *arguments: object) -> str:
        """Run a command that must succeed, and return its output."""
        done = await self.cluster.cli(*map(str, arguments))
        assert done.returncode == 0, f"{arguments} exited with {done.returncode}: {done.stderr}"
        return done.stdout


def unique() -> str:
    return str(next(_numbers))


@asynccontextmanager
async def open_site(folder: Path, minutes: float) -> AsyncIterator[Site]:
    """Start the servers, and stop them when the block ends for any reason."""
    async with AsyncExitStack() as stack:
        receiver = stack.enter_context(running_receiver())
        collector = stack.enter_context(running_receiver(responding(200)))
        target = RealCluster(folder / "target", ["target"], settings=COMMON)
        await stack.enter_async_context(target)
        environment = {**exporter_environment(collector), "OTEL_BSP_SCHEDULE_DELAY": "3000"}
        cluster = RealCluster(folder, tls=True, environment=environment)
        backup_interval_s = max(20, int(minutes * 5))
        ports = free_port_numbers(len(NAMES))
        for node, port in zip(cluster.nodes.values(), ports, strict=True):
            node.settings = COMMON + SETTINGS.format(
                node=node.name, port=port, folder=folder, target=target.endpoint("target"),
                backup_s=backup_interval_s,
            )  # fmt: skip
        for name, text in {
            "secret": SECRET,
            "token": "",
            "file.j2": '{{ key("file", "") }}',
        }.items():
            (folder / name).touch(0o600)
            (folder / name).write_text(text)
        await stack.enter_async_context(cluster)
        orders = [(*NAMES[first:], *NAMES[:first]) for first in range(len(NAMES))]
        clients = [await stack.enter_async_context(cluster.client(*each)) for each in orders]
        target_client = await stack.enter_async_context(target.client())
        token = (await clients[0].tokens.create("soak", ["admin"]))["token"]
        (folder / "token").write_text(token)
        await _define(clients[0], target_client, receiver.url)
        await _write_ballast(clients[0], min(BALLAST_MIB, int(minutes * 2)))
        yield Site(
            cluster=cluster,
            target=target,
            clients=clients,
            target_client=target_client,
            gateways=[f"https://{HOST}:{port}" for port in ports],
            gateway_tls=ssl.create_default_context(cafile=folder / "certificates/ca.crt"),
            token=token,
            metered_token=(await clients[0].tokens.create("metered", ["keys.write:metered"]))[
                "token"
            ],
            backup_interval_s=backup_interval_s,
            receiver=receiver,
            collector=collector,
        )


async def _define(client: TrioClient, target_client: TrioClient, webhook_url: str) -> None:
    for each in (client, target_client):
        await each.request("retention.set", [">", KEPT_MS])
    await client.group("partitioned").create("partitioned.>", partitions=4)
    await client.group("competing").create("competing.>", mode="competing")
    for queue in ("nodes", "workers"):
        await client.request("queue.define", [queue, {"keep_ms": KEPT_MS}])
    await client.webhooks.create(webhook_url, "outgoing.>", name="soak")
    await client.tokens.create("rotated", ["keys.read:kv/"])


async def _write_ballast(client: TrioClient, mebibytes: int) -> None:
    for number in range(mebibytes * 16):
        await client.put(f"ballast/{number}", os.urandom(32 << 10).hex())
        await trio.sleep(0.02)
