"""The same kube-apiserver on three nodes of etcd and of Tremula."""

import tempfile
from pathlib import Path
from statistics import median
from typing import Annotated, Final

import trio
import typer

from tests.harness.etcd.kubernetes import CONFIG_MAPS, Kubernetes, config_map, open_kubernetes
from tests.harness.etcd.programs import ensure_installed
from tests.harness.etcd.stores import open_etcd, open_tremula
from tests.harness.processes import RealCluster

STORES: Final = ("etcd", "Tremula")
VALUE: Final = "x" * 1_000
PAGE: Final = 500  # as kubectl


async def create(kubernetes: Kubernetes, objects: int, in_flight: int) -> None:
    numbers = iter(range(objects))

    async def create_pending() -> None:
        for number in numbers:
            body = config_map(f"map-{number}", value=VALUE)
            (await kubernetes.http.post(CONFIG_MAPS, json=body)).raise_for_status()

    async with trio.open_nursery() as nursery:
        for _ in range(in_flight):
            nursery.start_soon(create_pending)


async def measure(
    name: str, folder: Path, objects: int, in_flight: int, watch_cache: bool
) -> dict[str, float]:
    """Return the seconds that each step takes on a new store."""
    nodes, option = folder / "nodes", f"--watch-cache={str(watch_cache).lower()}"
    async with (
        open_etcd(nodes) if name == "etcd" else open_tremula(RealCluster(nodes)) as store,
        open_kubernetes(store.urls, folder / "kubernetes", option) as kubernetes,
    ):
        started = trio.current_time()
        await create(kubernetes, objects, in_flight)
        created = trio.current_time()
        items, _ = await kubernetes.list(CONFIG_MAPS, limit=PAGE)
        listed = trio.current_time()
    assert len(items) == objects, f"{name} listed {len(items)} of {objects} objects"
    return {
        "start until ready": kubernetes.ready_s,
        f"create {objects:,} ConfigMaps": created - started,
        "list them": listed - created,
        "create and list": listed - started,
    }


def main(
    objects: Annotated[int, typer.Option(min=1, help="ConfigMaps of 1 kB to create.")] = 5_000,
    in_flight: Annotated[int, typer.Option(min=1, max=20, help="Concurrent requests.")] = 8,
    rounds: Annotated[int, typer.Option(min=1, help="Runs on each store, in turns.")] = 3,
    watch_cache: Annotated[bool, typer.Option(help="Without it, lists go to the store.")] = True,
) -> None:
    """Print the median times, and Tremula's as a multiple of etcd's."""
    ensure_installed("etcd", "kubernetes")
    runs: dict[str, list[dict[str, float]]] = {name: [] for name in STORES}
    for name in STORES * rounds:
        with tempfile.TemporaryDirectory(prefix="tremula-bench-") as folder:
            runs[name].append(
                trio.run(measure, name, Path(folder), objects, in_flight, watch_cache)
            )
        typer.echo(f"{name}: round {len(runs[name])} of {rounds} done", err=True)
    print("| kube-apiserver | etcd | Tremula | ratio |\n|---|---|---|---|")
    for step in runs["etcd"][0]:
        etcd, tremula = (median(run[step] for run in runs[name]) for name in STORES)
        print(f"| {step} | {etcd:.2f} s | {tremula:.2f} s | {tremula / etcd:.2f} |")


if __name__ == "__main__":
    typer.run(main)
