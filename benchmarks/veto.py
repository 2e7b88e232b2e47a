"""Measure the cost of veto rules per write.

Three nodes take the same load with no rule, a condition, a Python function that takes a
millisecond, and an async function that waits as long. The output is writes per second, relative to
no rule.
"""

from pathlib import Path

import trio
import typer

from benchmarks.peers.figures import benchmark, record
from tests.harness.processes import RealCluster
from tremula.client import TrioClient

RULES = """
[hooks]
modules = ["tests.harness.programs.veto_rules"]

[[hooks.veto]]
name = "python"
keys = "bench/"
handler_id = "takes_a_millisecond"

[[hooks.veto]]
name = "async"
keys = "bench/"
handler_id = "waits_a_millisecond"
"""
CONDITION = {"name": "condition", "keys": "bench/", "require": "json.total > 0"}
VARIANTS = {
    "condition": "a condition",
    "python": "a function of 1 ms",
    "async": "an async function that waits for 1 ms",
}


async def load(client: TrioClient, seconds: float, clients: int) -> int:
    """Write concurrently for `seconds`, and return the number of writes."""
    written = 0

    async def write(number: int) -> None:
        nonlocal written
        while True:
            await client.put(f"bench/{number}", b'{"total": 7, "text": "%60d"}' % written)
            written += 1

    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for number in range(clients):
                nursery.start_soon(write, number)
    return written


async def measure(folder: Path, seconds: float, rounds: int, clients: int) -> None:
    """Alternate between the rules, so that background load affects all of them equally."""

    async def rate(variant: str | None) -> float:
        for name in VARIANTS:
            await client.request("veto.enable" if name == variant else "veto.disable", [name])
        await load(client, seconds / 5, clients)
        return await load(client, seconds, clients) / seconds

    async with RealCluster(folder, settings=RULES) as cluster, cluster.client("a") as client:
        await client.request("veto.set", [CONDITION])
        for _ in range(rounds):
            without = await rate(None)
            for variant, label in VARIANTS.items():
                name = f"puts under a veto rule with {label}"
                record(name, "/s", await rate(variant), without, "no rule")


def main(seconds: float = 3, rounds: int = 5, clients: int = 64) -> None:
    with benchmark("veto") as folder:
        trio.run(measure, folder, seconds, rounds, clients)


if __name__ == "__main__":
    typer.run(main)
