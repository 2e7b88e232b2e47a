"""Write to kube-apiserver for ten minutes while nodes are killed and partitioned.

A watcher keeps a view of the ConfigMaps, as a controller does. At the end it must equal a fresh
list. kube-apiserver serves lists from its own cache, so the view is compared with the store too.
"""

import base64
import json
from collections import Counter
from contextlib import suppress
from itertools import count, cycle
from pathlib import Path
from random import Random
from typing import Annotated, Any, Final

import httpx
import trio
import typer

from proofs.reporting.bars import Bar, Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from tests.harness.etcd.etcdctl import Etcdctl
from tests.harness.etcd.kubernetes import CONFIG_MAPS, Kubernetes, config_map, open_kubernetes
from tests.harness.etcd.programs import ensure_installed
from tests.harness.etcd.stores import Tremula, open_tremula
from tests.harness.faults.partitions import Network, open_network
from tests.harness.processes import RealCluster
from tests.harness.waiting import until

WRITERS: Final = 4
NAMES: Final = 200
WRITE_PAUSE_S: Final = 0.02
FAULT_S: Final = (3.0, 10.0)
CALM_S: Final = (3.0, 8.0)
FAULTS: Final = (
    ("killed", "leader"),
    ("isolated", "leader"),
    ("killed", "follower"),
    ("isolated", "follower"),
)
PREFIX: Final = "/registry/configmaps/default/"


def version_of(item: Any) -> tuple[str, int]:
    return item["metadata"]["name"], int(item["metadata"]["resourceVersion"])


class Watcher:
    """Lists once, and then follows the changes. It lists again only if its version has expired."""

    def __init__(self, kubernetes: Kubernetes) -> None:
        self._kubernetes = kubernetes
        self._version = 0
        self.view: dict[str, Any] = {}
        self.seen: set[tuple[str, int]] = set()
        self.gaps: list[range] = []  # the versions that a second list skipped
        self.out_of_order = 0

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        await self._list()
        task_status.started()
        while True:
            with suppress(httpx.HTTPError):
                if not await self._follow():
                    last = self._version
                    await self._list()
                    self.gaps.append(range(last + 1, self._version + 1))
            await trio.sleep(0.1)

    async def _list(self) -> None:
        items, version = await self._kubernetes.list(CONFIG_MAPS)
        self.view, self._version = {each["metadata"]["name"]: each for each in items}, int(version)

    async def _follow(self) -> bool:
        """Apply events until the watch ends. Return False if it cannot be resumed."""
        query = {"watch": "true", "resourceVersion": self._version}
        async with self._kubernetes.http.stream("GET", CONFIG_MAPS, params=query) as response:
            if response.status_code == 410:
                return False
            is_resumable = True
            async for line in response.raise_for_status().aiter_lines():
                event = json.loads(line)
                if event["type"] == "ERROR":
                    is_resumable = event["object"].get("code") != 410
                    continue
                name, version = version_of(event["object"])
                self.out_of_order += version <= self._version
                self.seen.add((name, version))
                self._version = version
                self.view[name] = event["object"]
                if event["type"] == "DELETED":
                    del self.view[name]
        return is_resumable


class Writers:
    """Create, replace and delete random ConfigMaps."""

    def __init__(self, http: httpx.AsyncClient) -> None:
        self._http = http
        self.is_stopping = False
        self.acknowledged: set[tuple[str, int]] = set()
        self.deleted = 0
        self.failed = 0

    async def run(self, random: Random) -> None:
        for number in count():
            if self.is_stopping:
                return
            try:
                await self._write(f"map-{random.randrange(NAMES)}", number, random)
            except httpx.HTTPError:
                self.failed += 1
            await trio.sleep(WRITE_PAUSE_S)

    async def _write(self, name: str, number: int, random: Random) -> None:
        body = config_map(name, number=str(number), padding="x" * random.randrange(2_000))
        if random.random() < 0.2:
            response = await self._http.delete(f"{CONFIG_MAPS}/{name}")
        elif (response := await self._http.put(f"{CONFIG_MAPS}/{name}", json=body)).is_client_error:
            response = await self._http.post(CONFIG_MAPS, json=body)
        if response.status_code in (404, 409):  # another writer was faster
            return
        if response.raise_for_status().request.method == "DELETE":
            self.deleted += 1
        else:
            self.acknowledged.add(version_of(response.json()))


async def inject_faults(
    store: Tremula, network: Network, duration_s: float, random: Random, bar: Bar
) -> Counter[str]:
    """Kill or isolate one node after another, and return how often."""
    faults, started = Counter[str](), trio.current_time()
    for kind, role in cycle(FAULTS):
        await trio.sleep(random.uniform(*CALM_S))
        bar.update(elapsed_s := trio.current_time() - started)
        if elapsed_s >= duration_s:
            break
        node = await (store.leader() if role == "leader" else store.follower())
        if kind == "killed":
            await store.kill(node)
            await trio.sleep(random.uniform(*FAULT_S))
            await store.start(node)
        else:
            network.isolate(store.labels[node])
            if role == "leader":  # this also shows that the partition works
                await store.cluster.leader(other_than=store.labels[node])
            await trio.sleep(random.uniform(*FAULT_S))
            network.heal()
        await store.until_healthy()
        faults[f"{role} {kind}"] += 1
    return faults


async def check(
    kubernetes: Kubernetes, etcdctl: Etcdctl, watcher: Watcher, writers: Writers
) -> list[Check]:
    """Wait until the watcher has seen one more write, and compare its view."""
    await kubernetes.kubectl("create", "configmap", "last")
    await until(lambda: "last" in watcher.view, "the watcher sees the last write")
    listed = {each["metadata"]["name"]: each for each in (await kubernetes.list(CONFIG_MAPS))[0]}
    for item in watcher.view.values():  # only the objects of a watch name their type
        item.pop("kind", None), item.pop("apiVersion", None)
    stored = {
        (base64.b64decode(each["key"]).decode().removeprefix(PREFIX), each["mod_revision"])
        for each in (await etcdctl.json("get", "--prefix", PREFIX, "--keys-only"))["kvs"]
    }
    unseen = writers.acknowledged - watcher.seen
    lost = [each for each in unseen if not any(each[1] in gap for gap in watcher.gaps)]
    viewed = set(map(version_of, watcher.view.values()))
    return [
        Check("the view equals a fresh list", watcher.view == listed, f"{len(listed)} objects"),
        Check("the view equals the store", viewed == stored, f"{len(stored)} keys"),
        Check("acknowledged writes were seen", not lost, f"{len(lost)} missing"),
        Check("events were in order", not watcher.out_of_order, f"{len(watcher.seen):,} events"),
    ]


async def prove(folder: Path, duration_s: float, seed: int, bars: Bars) -> Outcome:
    """Run the proof in an empty folder. Raises AssertionError if it fails before the checks."""
    cluster, random = RealCluster(folder / "nodes"), Random(seed)
    compaction = "--etcd-compaction-interval=1m"
    async with (
        open_network(cluster) as network,
        open_tremula(cluster) as store,
        open_kubernetes(store.urls, folder / "kubernetes", compaction) as kubernetes,
        trio.open_nursery() as watching,
    ):
        watcher, writers = Watcher(kubernetes), Writers(kubernetes.http)
        await watching.start(watcher.run)
        async with trio.open_nursery() as writing:
            for _ in range(WRITERS):
                writing.start_soon(writers.run, Random(random.random()))
            with bars.phase("write during faults", duration_s) as bar:
                faults = await inject_faults(store, network, duration_s, random, bar)
            writers.is_stopping = True
        checks = await check(kubernetes, Etcdctl(store.urls, folder), watcher, writers)
        await kubernetes.server.stop()
        state = await cluster.until_converged()
        watching.cancel_scope.cancel()
    acknowledged = len(writers.acknowledged) + writers.deleted
    statistics = [
        ("writes", f"{acknowledged:,} acknowledged, {writers.failed} failed"),
        ("faults", ", ".join(f"{name} {times} times" for name, times in faults.items())),
        ("watcher", f"had to list again {len(watcher.gaps)} times"),
    ]
    return Outcome(statistics, [*checks, Check("one state", True, state["digest"][:16])])


def main(
    minutes: Annotated[float, typer.Option("--minutes", min=0.1, help="How long to write.")] = 10,
    seed: Annotated[int, typer.Option("--seed", help="Decides the writes and the pauses.")] = 0,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the folder with the nodes' data and logs.")
    ] = False,
) -> None:
    """Write to kube-apiserver while nodes are killed and partitioned, and check a watcher."""
    ensure_installed("etcd", "kubernetes")

    async def proof(folder: Path, bars: Bars) -> Outcome:
        return await prove(folder, minutes * 60, seed, bars)

    run_proof("kube-apiserver on three nodes that are killed and partitioned", proof, keep=keep)


if __name__ == "__main__":
    typer.run(main)
