"""`cluster bench`: measure a cluster through the ordinary client.

The options become a list of plans: a whole suite, or one workload. For each plan, `_measure` opens
the clients and calls the workload's function in cluster/bench/. `_show` prints the rates and
latencies as one table.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import asdict, replace
from typing import Annotated, Any

import trio
import typer

from cluster.bench.consume import run_consumers
from cluster.bench.handling import run_handling, run_reaction
from cluster.bench.hook import HANDLER, WEBHOOK
from cluster.bench.jobs import run_jobs
from cluster.bench.run import OpenClient, Result, run
from cluster.bench.workload import (
    CONSUME,
    HANDLE,
    HOOK_SUITE,
    JOB_SUITE,
    JOBS,
    RATE_DEFAULT,
    REACT,
    REACT_RATE,
    READ,
    SEND,
    START,
    SUITE,
    WEBHOOK_SUITE,
    WORKLOADS,
    BenchPlan,
)
from cluster.cli.console.outcome import Failure
from cluster.cli.console.output import Output
from cluster.cli.framework.all_nodes import probe_all
from cluster.cli.framework.session import Cli
from cluster.cli.framework.stop_signals import until_signal
from tremula.client import TrioClient
from tremula.client.connection.connector import Endpoint
from tremula.errors import NoLeader, Rejected
from tremula.net.address import parse_address

HANDLER_TIMEOUT_S = 3.0
_SUITES = {None: SUITE, "hooks": HOOK_SUITE, "jobs": JOB_SUITE, "webhooks": WEBHOOK_SUITE}
COLUMNS = ("workload", "per second", "p50 ms", "p90 ms", "p99 ms", "max ms", "errors", "client CPU")


async def _bench(
    cli: Cli,
    part: Annotated[
        str | None,
        typer.Argument(
            metavar="[hooks|webhooks|jobs]",
            help="Run this suite instead of the default one. The hooks suite needs nodes with"
            ' modules = ["cluster.bench.hook"].',
        ),
    ] = None,
    workload: Annotated[
        str | None,
        typer.Option("--workload", "-w", help=f"Run only this workload: {', '.join(WORKLOADS)}."),
    ] = None,
    connections: Annotated[
        int, typer.Option("--connections", min=1, max=256, help="Number of client connections.")
    ] = 1,
    depth: Annotated[
        int, typer.Option("--depth", min=1, max=256, help="Requests in flight per connection.")
    ] = 1,
    batch: Annotated[
        int, typer.Option("--batch", min=1, max=1000, help="Operations per request.")
    ] = 1,
    rate: Annotated[
        float | None,
        typer.Option(
            "--rate",
            min=0.1,
            help="Send this many requests per second, regardless of latency (open loop).",
        ),
    ] = None,
    value_bytes: Annotated[
        int, typer.Option("--value-bytes", min=8, max=1 << 20, help="Size of each value in bytes.")
    ] = 100,
    keys: Annotated[
        int, typer.Option("--keys", min=1, max=1_000_000, help="Number of distinct keys.")
    ] = 10_000,
    events: Annotated[
        int,
        typer.Option("--events", min=1, max=1_000_000, help="Number of events or jobs to process."),
    ] = 30_000,
    in_turn: Annotated[
        bool, typer.Option("--in-turn", help="Use keys sequentially instead of at random.")
    ] = False,
    local: Annotated[
        bool,
        typer.Option(
            "--local", help="Use local instead of linearizable reads in the get workload."
        ),
    ] = False,
    to: Annotated[
        str, typer.Option("--to", help="Nodes to connect to: leader, followers or spread.")
    ] = "leader",
    seconds: Annotated[
        float, typer.Option("--seconds", min=0.1, help="Measurement time in seconds.")
    ] = 5.0,
    warm_up: Annotated[
        float, typer.Option("--warm-up", min=0.0, help="Warm-up time in seconds.")
    ] = 1.0,
) -> None:
    """Measure throughput and latency.

    The benchmark writes keys under bench/ and publishes events to topics under bench.*.
    """
    if part not in _SUITES:
        raise typer.BadParameter('expected "hooks", "webhooks" or "jobs"')
    if to not in ("leader", "followers", "spread"):
        raise typer.BadParameter("--to must be leader, followers or spread")
    common: dict[str, Any] = {
        "value_bytes": value_bytes, "keys": keys, "seconds": seconds, "warm_up_s": warm_up,
        "in_turn": in_turn, "events": events,
    }  # fmt: skip
    chosen = {"connections": connections, "depth": depth, "batch": batch, "local": local}
    plans = _plans(_SUITES[part], workload, common, {**chosen, "rate": rate})
    open_numbered = await _opener(cli, to)
    if any(plan.workload in (HANDLE, REACT, SEND) for plan in plans):
        sends = any(plan.workload == SEND for plan in plans)
        await _require_handler(open_numbered, WEBHOOK if sends else HANDLER)
    results: list[Result] = []

    async def measure_all() -> None:
        for plan in plans:
            cli.out.note(f"{plan.name} ...")
            results.append(await _measure(plan, open_numbered))

    if number := await until_signal(measure_all):  # the workload has deleted its group or queue
        raise typer.Exit(128 + number)
    _show(cli.out, results)


async def _measure(plan: BenchPlan, open_numbered: OpenClient) -> Result:
    measure, count = run_consumers if plan.workload in CONSUME else run, plan.connections
    if plan.workload == HANDLE:
        measure = run_handling
    elif plan.workload in (REACT, SEND):
        measure, count = run_reaction, 2
    elif plan.workload in JOBS:
        measure, count = run_jobs, max(count, 2 if plan.workload == START else 1)
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(open_numbered(n)) for n in range(count)]
        return await measure(plan, clients)


async def _require_handler(open_numbered: OpenClient, handler: str) -> None:
    """Wait briefly for a node to run the benchmark handler, and fail with a hint if none does."""
    hint = (
        'Put modules = ["cluster.bench.hook"] into [hooks] of every node\'s file, or start a'
        " cluster that has it: cluster dev --hooks configs/bench-hooks.toml"
    )
    failure = ""
    async with open_numbered(0) as client:
        with trio.move_on_after(HANDLER_TIMEOUT_S):
            while True:  # a node registers its handlers shortly after it starts
                try:
                    (row,) = await client.hooks.metrics(handler)
                except Rejected as rejected:
                    if rejected.reason != "unknown_handler":
                        raise
                    failure = f'this cluster has no handler "{handler}"'
                else:
                    if row["members"]:
                        return
                    failure = f'no node of this cluster runs the handler "{handler}"'
                await trio.sleep(HANDLER_TIMEOUT_S / 20)
    raise Failure(failure or "no node reported its handlers", hint=hint)


def _plans(
    suite: Sequence[BenchPlan],
    workload: str | None,
    common: dict[str, Any],
    chosen: dict[str, Any],
) -> list[BenchPlan]:
    """Return the requested workload, or the whole suite. `chosen` applies only to the former."""
    if workload is None:
        return [replace(plan, **common) for plan in suite]
    if workload not in WORKLOADS:
        raise typer.BadParameter(f"--workload must be one of {', '.join(WORKLOADS)}")
    if workload in READ:
        chosen["rate"] = chosen["rate"] or RATE_DEFAULT
    if workload in (REACT, SEND):
        chosen["rate"] = chosen["rate"] or REACT_RATE
    return [BenchPlan(workload=workload, **chosen, **common)]


async def _opener(cli: Cli, to: str) -> Callable[[int], AbstractAsyncContextManager[TrioClient]]:
    """Return a function that opens connection number n, starting at a node of the requested
    role."""
    wanted = choose_endpoints(to, list(zip(cli.endpoints, await probe_all(cli), strict=True)))
    if not wanted:
        raise NoLeader if to == "leader" else typer.BadParameter(f"no node for --to {to}")

    def open_numbered(number: int) -> AbstractAsyncContextManager[TrioClient]:
        first = number % len(wanted)
        return cli.client(wanted[first:] + wanted[:first])

    return open_numbered


def choose_endpoints(
    to: str, nodes: Sequence[tuple[Endpoint, Mapping[str, Any]]]
) -> list[Endpoint]:
    """Choose the nodes to connect to from their status responses.

    A node that is not in --endpoints is reached at the client address that it advertises.
    """
    queried = {node["node"]: endpoint for endpoint, node in nodes if "node" in node}
    advertised = {
        name: parse_address(address)
        for _, node in nodes
        for name, address in node.get("client_addresses", {}).items()
    }
    _, leader = max(
        ((node["term"], node["leader"]) for _, node in nodes if node.get("leader")),
        default=(0, None),
    )
    known: dict[str, Endpoint] = {**advertised, **queried}
    leading = [known[leader]] if leader in known else []
    others = [endpoint for name, endpoint in queried.items() if name != leader]
    others = others or [endpoint for name, endpoint in advertised.items() if name != leader]
    return {"leader": leading, "followers": others, "spread": leading + others}[to]


def _show(out: Output, results: list[Result]) -> None:
    def row(result: Result) -> tuple[object, ...]:
        latency = result.latency_ms
        return (
            result.plan.name,
            round(result.operations_per_s),
            *(latency.get(name) for name in ("p50", "p90", "p99", "max")),
            sum(result.errors.values()),
            f"{result.client_cpu_percent:.0f}%",
        )

    def parts(result: Result) -> list[tuple[object, ...]]:
        return [
            (f"  {name}", "", *(times.get(each) for each in ("p50", "p90", "p99", "max")), "", "")
            for name, times in result.parts_ms.items()
        ]

    rows = [line for result in results for line in (row(result), *parts(result))]
    documents = [
        {
            **asdict(result),
            "name": result.plan.name,
            "operations_per_s": round(result.operations_per_s, 1),
        }
        for result in results
    ]
    out.show_table({"results": documents}, COLUMNS, rows)
    for result in results:
        if result.errors:
            out.note(f"{result.plan.name}: errors {result.errors}", style="yellow")
        if result.client_cpu_percent > 90:
            out.note(f"{result.plan.name}: limited by the client's CPU", style="yellow")


COMMANDS = {"bench": _bench}
