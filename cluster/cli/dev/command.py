"""`cluster dev`: a real cluster of three nodes, or one, on this machine, in one command."""

import os
import shlex
import shutil
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Annotated

import trio
import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import Output
from cluster.cli.dev.handler_output import HandlerOutput
from cluster.cli.dev.nodes import CLIENT, DevNode, prepare, program
from cluster.cli.framework.dev_file import (
    DevCluster,
    dev_file_path,
    read_dev_file,
    remove_dev_file,
    write_dev_file,
)
from cluster.cli.framework.event_output import show_events
from cluster.core.node.nonblocking_output import NonBlockingStreams
from cluster.features.support.diagnosis import named_problem
from tremula.client import ClientOptions, TrioClient, open_trio_client
from tremula.net.tls import client_context

SLOW_START_S = 30.0  # between two reports on nodes that are not ready
GATEWAY_TIMEOUT_S = 10.0  # keep running even if a gateway fails to start
TRY_NEXT = """
Try, in another terminal:
  {cluster} status
  {cluster} kv put greeting hello
  {cluster} kv get greeting
  {cluster} kv watch
  {cluster} pub orders.created '{"id": 1}'
"""


def _dev(
    out: Output,
    command: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[-- COMMAND...]", help="Run this command against the cluster, then stop."
        ),
    ] = None,
    data: Annotated[
        Path,
        typer.Option("--data", help="Directory for the configuration, data and logs of the nodes."),
    ] = Path(".tremula/dev"),
    tls: Annotated[
        bool,
        typer.Option(
            "--tls", help="Generate certificates and use TLS. Applies only to a new cluster."
        ),
    ] = False,
    hooks: Annotated[
        Path | None,
        typer.Option(
            "--hooks", help="A file with a [hooks] section, or a hooks.d directory, for all nodes."
        ),
    ] = None,
    etcd: Annotated[
        bool, typer.Option("--etcd", help="Also serve etcd's v3 API, on port 2379 if it is free.")
    ] = False,
    fresh: Annotated[
        bool, typer.Option("--fresh", help="Delete the data of earlier runs first.")
    ] = False,
    single: Annotated[
        bool, typer.Option("--single", help="Run one node instead of three. Later runs keep that.")
    ] = False,
    quiet: Annotated[bool, typer.Option("--quiet", help="Do not print events.")] = False,
) -> None:
    """Run a local cluster, by default of three nodes, and print its events until Ctrl-C.

    It also shows what Python handlers print and log, and each failed attempt, even with --quiet.
    """
    if command and shutil.which(command[0]) is None:
        raise Failure(f"program {command[0]!r} not found", code=Exit.USAGE)
    dev_file = dev_file_path(os.environ)
    if not command and (running := read_dev_file(dev_file)):
        raise Failure(
            f"`cluster dev` is already running (process {running.pid}, data in {running.data})",
            hint=f"Use it, or stop it: kill {running.pid}",
        )
    nodes = prepare(data.absolute(), tls=tls, hooks=hooks, fresh=fresh, etcd=etcd, single=single)
    cluster = _describe(nodes, data.absolute())
    if command:
        raise typer.Exit(trio.run(_run_command, out, nodes, cluster, command))
    trio.run(_run, out, nodes, cluster, dev_file, quiet)


async def _run(
    out: Output, nodes: list[DevNode], cluster: DevCluster, dev_file: Path, quiet: bool
) -> None:
    try:
        async with _until_signal(out, nodes, out.note if out.as_json else out.line) as nursery:
            try:
                await _start(out, nodes)
                _save_dev_file(out, dev_file, cluster)
                await _print_summary(out, nodes, cluster)
                for node in nodes:
                    nursery.start_soon(_report_exit, out, node)
                if not quiet:
                    nursery.start_soon(_follow, out, nodes, cluster)
                await trio.sleep_forever()
            finally:
                remove_dev_file(dev_file, cluster.pid)
    finally:
        out.note(f"stopped; the data stays in {cluster.data} (--fresh deletes it)")


def _save_dev_file(out: Output, dev_file: Path, cluster: DevCluster) -> None:
    try:
        write_dev_file(dev_file, cluster)
    except OSError as error:
        endpoints = ",".join(cluster.endpoints)
        out.note(
            f"other commands need --endpoints {endpoints}: {dev_file} cannot be written "
            f"({error.strerror}); set XDG_STATE_HOME to a writable directory"
        )


async def _run_command(
    out: Output, nodes: list[DevNode], cluster: DevCluster, command: list[str]
) -> int:
    """Run a command with the cluster's address in its environment, and return its exit code."""
    found = {
        "TREMULA_ENDPOINTS": ",".join(cluster.endpoints),
        "TREMULA_CA": cluster.ca,
        "TREMULA_CERTIFICATE": cluster.certificate,
        "TREMULA_KEY": cluster.key,
        "TREMULA_TOKEN": cluster.token,
    }
    if urls := _etcd_urls(nodes):
        found |= {
            "ETCDCTL_ENDPOINTS": urls, "ETCDCTL_CACERT": cluster.ca,
            "ETCDCTL_CERT": cluster.certificate, "ETCDCTL_KEY": cluster.key,
        }  # fmt: skip
    code = 1
    async with _until_signal(out, nodes, out.note):  # standard output is the command's
        await _start(out, nodes)
        environment = {name: value for name, value in found.items() if value}
        process = await trio.run_process(
            command, env={**os.environ, **environment}, check=False, stdin=None
        )
        code = process.returncode
    return code


@asynccontextmanager
async def _until_signal(
    out: Output, nodes: list[DevNode], show: Callable[[str], None]
) -> AsyncIterator[trio.Nursery]:
    """Open a nursery that SIGINT, SIGTERM and SIGHUP cancel, and stop the nodes on exit.

    `show` gets the lines of their handlers.
    """
    outputs = [HandlerOutput(node.name, node.log, show) for node in nodes]
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # respect `nohup`
        numbers.append(signal.SIGHUP)
    with trio.open_signal_receiver(*numbers) as signals:
        try:
            async with trio.open_nursery() as nursery:

                async def wait() -> None:
                    await anext(signals)
                    nursery.cancel_scope.cancel()

                nursery.start_soon(wait)
                for output in outputs:
                    nursery.start_soon(output.follow)
                yield nursery
                nursery.cancel_scope.cancel()
        finally:
            await _stop(out, nodes, signals)
            for output in outputs:
                output.show_new()


async def _stop(out: Output, nodes: list[DevNode], signals: AsyncIterator[int]) -> None:
    """Stop all nodes gracefully, or kill them on a second Ctrl-C. No node outlives this call."""
    NonBlockingStreams()  # the terminal may be gone, and output must not fail because of that
    out.note("stopping ... (press Ctrl-C again to kill the nodes)")
    with trio.CancelScope(shield=True):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_kill_on_signal, signals, nodes)
            async with trio.open_nursery() as stopping:
                for node in nodes:
                    stopping.start_soon(node.stop)
            nursery.cancel_scope.cancel()


async def _kill_on_signal(signals: AsyncIterator[int], nodes: list[DevNode]) -> None:
    async for number in signals:
        if number != signal.SIGHUP:  # a closing terminal sends several
            for node in nodes:
                node.kill()


async def _start(out: Output, nodes: list[DevNode]) -> None:
    out.note(f"starting {len(nodes)} nodes ..." if len(nodes) > 1 else "starting the node ...")
    for node in nodes:
        await node.start()
    began = trio.current_time()
    await _wait_ready(out, nodes)
    took_s = trio.current_time() - began
    with trio.move_on_after(GATEWAY_TIMEOUT_S + 2 * took_s):  # longer on a busy machine
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(node.wait_gateway)


async def _wait_ready(out: Output, nodes: list[DevNode]) -> None:
    """Wait for as long as the nodes run, because no limit suits every machine."""
    while True:
        with trio.move_on_after(SLOW_START_S):
            async with trio.open_nursery() as nursery:
                for node in nodes:
                    nursery.start_soon(node.wait_ready)
            return
        tails = "\n".join(f"{node.name}:\n{node.tail()}" for node in nodes)
        out.note(f"still waiting for the nodes; Ctrl-C stops them\n{tails}")


async def _print_summary(out: Output, nodes: list[DevNode], cluster: DevCluster) -> None:
    async with _client(nodes, cluster) as client:
        leader = (await client.status()).get("leader")
        load_problems = (await client.hooks.settings())["load_problems"]
    details = [
        {
            "node": node.name,
            "clients": str(node.config.listen.client),
            "metrics": f"http://{node.config.listen.http}/metrics",
            "process": node.process.pid if node.process else None,
            "leader": node.name == leader,
            "dashboard": node.dashboard,
            "etcd": node.config.etcd_port and node.config.etcd_port.url,
        }
        for node in nodes
    ]

    def print_text() -> None:
        columns = ("node", "clients", "metrics", "process", "leader")
        out.table(columns, [[detail[column] for column in columns] for detail in details])
        pid = next((detail["process"] for detail in details if detail["leader"]), "PID")
        kill = f"  kill -9 {pid}  (the leader: the others keep running)\n" if len(nodes) > 1 else ""
        out.line(TRY_NEXT.replace("{cluster}", program()) + kill)
        out.line(f"Dashboard: {nodes[0].dashboard}")
        if urls := _etcd_urls(nodes):
            out.line(f"etcd API:  {urls}")
        out.line(f"Logs and data: {cluster.data}   Ctrl-C stops everything.\n")

    shown = {"ready": True, "data": cluster.data, "dashboard": nodes[0].dashboard, "nodes": details}
    out.show(shown, print_text)
    problems = set(map(named_problem, load_problems))  # the same on every node
    for problem in sorted(problems):
        out.note(problem, style="yellow")


def _etcd_urls(nodes: list[DevNode]) -> str:
    return ",".join(port.url for node in nodes if (port := node.config.etcd_port))


async def _report_exit(out: Output, node: DevNode) -> None:
    assert node.process is not None
    code = await node.process.wait()
    variables = "".join(f"{name}={value} " for name, value in node.environment.items())
    out.note(
        f"node {node.name} exited (exit code {code}); its log: {node.log}\n"
        f"  start it again: {variables}{program()} node start"
        f" --config {shlex.quote(str(node.file))}",
        style="yellow",
    )


async def _follow(out: Output, nodes: list[DevNode], cluster: DevCluster) -> None:
    async with _client(nodes, cluster) as client:
        cluster_id = (await client.status())["cluster_id"]
        async with client.subscribe(">") as events:
            await show_events(out, events, cluster_id)


def _describe(nodes: list[DevNode], data: Path) -> DevCluster:
    certificates = data / "certs"
    has_tls = nodes[0].config.tls.enabled
    return DevCluster(
        pid=os.getpid(),
        data=str(data),
        endpoints=[str(node.config.listen.client) for node in nodes],
        http=[str(node.config.listen.http) for node in nodes],
        ca=str(certificates / "ca.crt") if has_tls else None,
        certificate=str(certificates / f"{CLIENT}.crt") if has_tls else None,
        key=str(certificates / f"{CLIENT}.key") if has_tls else None,
    )


def _client(nodes: list[DevNode], cluster: DevCluster) -> AbstractAsyncContextManager[TrioClient]:
    options, tls = ClientOptions(token=cluster.token), None
    if cluster.ca and cluster.certificate and cluster.key:
        tls = client_context(Path(cluster.ca), Path(cluster.certificate), Path(cluster.key))
    return open_trio_client([node.config.listen.client for node in nodes], tls=tls, options=options)


COMMANDS = {"dev": _dev}
