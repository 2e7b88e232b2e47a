"""Measure the cost of veto rules per write: `./dev bench veto [SECONDS] [ROUNDS] [CLIENTS]`.

Three nodes take the same load with no rule, a condition, a Python function that takes a
millisecond, and an async function that waits as long. The output is writes per second and the CPU
time of all nodes per write, each also relative to no rule. On a busy machine the CPU time is the
more reliable figure.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from statistics import median

import trio

from tests.harness.cleanup import scratch_folder
from tests.harness.process_state import hosts_of
from tests.harness.processes import RealCluster
from tremula.client import Client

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
VARIANTS = ("none", "condition", "python", "async")
TICKS = os.sysconf("SC_CLK_TCK")


def cpu_seconds(cluster: RealCluster) -> float:
    """Return the CPU seconds used so far by the nodes and their handler hosts."""
    pids = [node.pid for node in cluster.nodes.values()]
    pids += [host for pid in pids for host in hosts_of(pid)]
    used = 0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        used += int(fields[11]) + int(fields[12])
    return used / TICKS


async def load(client: Client, seconds: float, clients: int) -> int:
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


async def measure(seconds: float, rounds: int, clients: int) -> None:
    """Alternate between the rules, so that background load affects all of them equally."""
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in VARIANTS}
    with scratch_folder("bench-") as folder:
        cluster = RealCluster(folder, settings=RULES)
        async with cluster, cluster.client("a") as client:
            await client.request("veto.set", [CONDITION])
            for _ in range(rounds):
                for variant in VARIANTS:
                    for name in VARIANTS[1:]:
                        switch = "enable" if name == variant else "disable"
                        await client.request(f"veto.{switch}", [name])
                    await load(client, seconds / 5, clients)
                    before, started = cpu_seconds(cluster), trio.current_time()
                    written = await load(client, seconds, clients)
                    took = trio.current_time() - started
                    found[variant].append(
                        (written / took, (cpu_seconds(cluster) - before) / written * 1e6)
                    )
    speed, cost = (median(each[column] for each in found["none"]) for column in (0, 1))
    print(f"{'rule':<10} {'writes/s':>9} {'share':>6} {'us/write':>9} {'share':>6}")
    for variant, rows in found.items():
        a, b = (median(each[column] for each in rows) for column in (0, 1))
        print(f"{variant:<10} {a:>9.0f} {a / speed:>6.2f} {b:>9.0f} {b / cost:>6.2f}")


if __name__ == "__main__":
    given = [float(each) for each in sys.argv[1:]]
    seconds, rounds, clients = [*given, *(3.0, 5, 64)[len(given) :]]
    trio.run(measure, seconds, int(rounds), int(clients))
