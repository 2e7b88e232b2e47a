"""The scenarios of the benchmark. benchmarks/README.md describes their method.

Each gets the measured cluster and an empty one that runs beside it, and returns figures by row.
"""

import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from statistics import median
from subprocess import PIPE
from typing import Final, NamedTuple

import trio

from benchmarks.endpoints.site import TIMEOUT_S, Site, children_of
from cluster.core.net.network import LISTEN_BACKLOG
from cluster.gateway.requests.route_call import PREFIX
from tests.harness.cleanup import kill_at_exit
from tests.harness.gateways import gateway_process
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.servers.endpoints import for_each, loopback_socket

PUTS: Final = 200
PUT_ROUNDS: Final = 15
IDLE_S: Final = 6
FAN_OUT_MAX: Final = 1_000
FAILOVER_WEBHOOKS: Final = 12  # so that the dead node would have run some of them
PROBES: Final = 300
PROBE_INTERVAL_S: Final = 0.02  # so that the probes cover the first retry, after 5 s
MEMORY_JUDGED_FROM: Final = 1_000  # with fewer items, the target is below the noise


class Row(NamedTuple):
    """A row of the table, and the highest value that meets its target."""

    name: str
    target: float | None = None


Figures = dict[Row, float]
FIRST_START: Final = Row("first start, s")
STARTUP: Final = Row("start-up, s")
FAILOVER: Final = Row("failover, s")


async def idle(site: Site, empty: Site) -> Figures:
    """Do nothing."""
    before = site.cpu_seconds()
    await trio.sleep(IDLE_S)
    share = (site.cpu_seconds() - before) / IDLE_S / len(site.cluster.nodes)
    found = {Row("idle CPU per node, %", 5): 100 * share, Row("memory, MB"): _memory(site) / 1e6}
    if (items := sum(site.population)) >= MEMORY_JUDGED_FROM:
        target = Row("  added per webhook, kB", 10)
        row = target if site.population.webhooks else Row("  added per other item, kB")
        found[row] = (_memory(site) - _memory(empty)) / items / 1000
    return found


def _memory(site: Site) -> int:
    """Return the resident memory of the largest node and its child processes, in bytes."""

    def pages(pid: int) -> int:
        own = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
        return own + sum(map(pages, children_of(pid)))

    return max(pages(node.pid) for node in site.cluster.nodes.values()) * os.sysconf("SC_PAGE_SIZE")


async def puts(site: Site, empty: Site) -> Figures:
    """Write keys that match nothing, one at a time, to both clusters in turn."""

    async def cost_ms(of: Site) -> float:
        async with of.cluster.client(await of.cluster.leader()) as client:
            before = of.cpu_seconds()
            for number in range(PUTS):
                await client.put(f"bench/{number % 100}", b"value")
            return 1000 * (of.cpu_seconds() - before) / PUTS

    rounds = [(await cost_ms(site), await cost_ms(empty)) for _ in range(PUT_ROUNDS)]
    return {
        Row("CPU per unrelated put, ms"): median(own for own, _ in rounds),
        Row("  times that with none", 1.2): median(own / other for own, other in rounds),
    }


async def requests(site: Site, empty: Site) -> Figures:
    """Request reports and lists from one node, and measure its longest stall meanwhile."""
    cluster, port = site.cluster, site.cluster.nodes["a"].ports.http
    (gateway,) = free_port_numbers(1)

    async def run(*arguments: str) -> None:
        done = await cluster.cli(*arguments, "--json", via=["a"])
        assert done.stdout, done.stderr

    actions: dict[str, Callable[[], Awaitable[object]]] = {
        "/metrics": partial(_get, port, "/metrics"),
        "/health": partial(_get, gateway, f"{PREFIX}/health"),
        "/webhooks": partial(_get, gateway, f"{PREFIX}/webhooks"),
        "doctor": partial(run, "doctor"),
        **{f"{noun} list": partial(run, noun, "list") for noun in ("webhook", "hook", "group")},
    }
    found: Figures = {}
    with gateway_process(str(cluster.endpoint("a")), f"{HOST}:{gateway}"):
        for name, action in actions.items():
            async with _probing(port) as stalls:
                await action()
            found[Row(f"stall in {name}, ms", 100)] = 1000 * stalls[0]
    return found | {Row("size of /metrics, kB"): len(await _get(port, "/metrics")) / 1000}


async def _get(port: int, path: str) -> bytes:
    def get() -> bytes:
        connection = HTTPConnection(HOST, port, timeout=TIMEOUT_S)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            assert response.status == 200, response.read()
            return response.read()
        finally:
            connection.close()

    return await trio.to_thread.run_sync(get)


@asynccontextmanager
async def _probing(port: int) -> AsyncIterator[list[float]]:
    """Time requests to a node's HTTP port. A process sends them, because this one stalls too."""
    stalls: list[float] = []
    command = [sys.executable, "-m", "benchmarks.endpoints.stall_probe", str(port)]
    process = await trio.lowlevel.open_process(
        command, stdin=PIPE, stdout=PIPE, start_new_session=True
    )
    kill_at_exit(process.pid)
    assert process.stdin is not None
    assert process.stdout is not None
    async with process.stdin, process.stdout:
        await process.stdout.receive_some()  # it has started
        yield stalls
        await process.stdin.aclose()
        stalls.append(float(await process.stdout.receive_some()))
    await process.wait()


async def restarts(site: Site, empty: Site) -> Figures:
    """Kill the leader, and time the next write, some deliveries and its restart."""
    cluster = site.cluster
    await cluster.kill(leader := await cluster.leader())
    began = trio.current_time()
    await site.client.put("bench/failover", b"")
    found = {FAILOVER: trio.current_time() - began}
    if webhooks := min(site.population.webhooks, FAILOVER_WEBHOOKS):
        await for_each(range(webhooks), lambda n: site.deliver(f"customers.{n}.paid"))
        found[Row("  until deliveries, s")] = trio.current_time() - began
    began = trio.current_time()
    await cluster.start(leader)
    return found | {STARTUP: trio.current_time() - began, FIRST_START: site.first_start_s}


async def fan_out(site: Site, empty: Site) -> Figures:
    """Publish an event for many additional webhooks, while they sleep and then again."""
    if not (endpoints := min(site.population.webhooks, FAN_OUT_MAX)):
        return {}
    await for_each(range(endpoints), partial(site.add_webhook, "f", "news", site.receiver.port))
    found: Figures = {}
    for state in ("asleep", "awake"):
        await site.wait_quiet()
        before = site.cpu_seconds()
        found[Row(f"fan-out, {state}, s", 3)] = await site.deliver("news", endpoints)
        found[Row(f"  CPU of the nodes, {state}, s")] = site.cpu_seconds() - before
    await for_each(range(endpoints), lambda n: site.client.webhooks.delete(f"ep_f{n}"))
    return found


async def failures(site: Site, empty: Site) -> Figures:
    """Time deliveries before and while additional webhooks, a tenth as many, hang or refuse."""
    webhooks, numbers = site.population.webhooks, count()
    if not (broken := webhooks // 10):
        return {}

    async def latency_ms(probes: int) -> float:
        latencies = []
        for probe in range(probes):
            latencies.append(await site.deliver(f"customers.{next(numbers) % webhooks}.paid"))
            if probe % 10 == 0:
                await site.client.publish(f"broken.{probe // 10 % broken}", "", key=str(probe))
            await trio.sleep(PROBE_INTERVAL_S)
        return 1000 * median(latencies)

    await latency_ms(PROBES // 10)  # starts the handler hosts
    before = await latency_ms(PROBES)
    with loopback_socket() as hanging, loopback_socket() as refusing:
        hanging.listen(LISTEN_BACKLOG)
        ports = [each.getsockname()[1] for each in (hanging, refusing)]
        await for_each(
            range(broken), lambda n: site.add_webhook("b", f"broken.{n}", ports[n % 2], n)
        )
        await for_each(range(broken), lambda n: site.client.publish(f"broken.{n}", ""))
        during = await latency_ms(PROBES)
        await for_each(range(broken), lambda n: site.client.webhooks.delete(f"ep_b{n}"))
    return {
        Row("median delivery latency, ms"): before,
        Row("  factor if a tenth fails", 2): during / before,
    }


SCENARIOS: Final = {
    each.__name__: each for each in (idle, puts, requests, fan_out, failures, restarts)
}
