"""Run a node as a program, with the real network, clock, disk and signals.

`cluster node start` calls `run`. A `Node` reaches the outside only through its *ports*, which the
simulator replaces and `RealPorts` implements. `_run` sets up the process: the log, signals, the
cleanup of processes that handlers leave behind (*strays*), systemd and tracing. It then runs the
node. A node that must repair its state starts again in the same process, with `execve`.
"""

import os
import random
import resource
import signal
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import trio

from cluster.cli.deployment.systemd import ServiceManager
from cluster.core.config import NodeConfig
from cluster.core.net import descriptors, socket_callbacks
from cluster.core.net.network import Network, TcpNetwork
from cluster.core.node import process, shutdown
from cluster.core.node.children import ProcessSpawner
from cluster.core.node.copied_directory import open_directory
from cluster.core.node.node import Node
from cluster.core.node.nonblocking_output import NonBlockingStreams
from cluster.core.node.repair import RepairDue
from cluster.core.node.standard_input import stop_at_eof
from cluster.core.storage.disk_space import Disk
from cluster.core.system.blocking import Blocking, in_thread
from cluster.core.system.logs import NodeLog
from cluster.features.tracing.export import export_findings, exporting
from hooks.handlers.orphans import StrayReaper
from hooks.ports import Spawn
from tremula import clocks
from tremula.runtime.loading.registry import Registry


class RealPorts:
    """The machine's own network, clock and randomness."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.network: Network = TcpNetwork(nursery)
        self.random: random.Random = random.SystemRandom()  # also generates the secrets of tokens
        self.environment: Mapping[str, str] = os.environ
        self.spawn: Spawn = trio.lowlevel.open_process
        self.blocking: Blocking = in_thread
        self.registry: Registry | None = None
        self.preallocates_files = True

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def asleep_ms(self) -> float:
        """Return how long the machine has been suspended since it booted."""
        # Read in this order, so that the time between the two calls does not count as sleep.
        return (clocks.with_suspend() - clocks.while_awake()) * 1000

    def disk(self, path: Path) -> Disk:
        stats = os.statvfs(path)
        return Disk(stats.f_bavail * stats.f_frsize, stats.f_blocks * stats.f_frsize)

    async def resolve(self, host: str) -> list[str]:
        found = await trio.socket.getaddrinfo(host, None, type=trio.socket.SOCK_STREAM)
        return [str(info[4][0]) for info in found]


def run(config: NodeConfig, streams: NonBlockingStreams, *, until_eof: bool = False) -> None:
    """Run a node until SIGTERM or SIGINT or, with `until_eof`, until standard input ends.

    SIGHUP reloads its hooks. Fatal errors are raised with a message for the operator.
    """
    environment, files_limit = dict(os.environ), resource.getrlimit(resource.RLIMIT_NOFILE)
    if trio.run(_run, config, streams, until_eof):
        # A new program has nothing in memory that came from the damaged state. It keeps the process
        # id, so the repair needs no service manager and does not disturb one.
        streams.final_flush()
        resource.setrlimit(resource.RLIMIT_NOFILE, files_limit)
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)


async def _run(config: NodeConfig, streams: NonBlockingStreams, until_eof: bool) -> bool:
    """Run the node until it stops. Return whether it must start again to repair its state."""
    starts_again = False
    # On macOS, children keep the raised limit. The original one is only 256, and the shell that
    # would restore it drops the DYLD_* variables.
    files_max = None if sys.platform == "darwin" else descriptors.limit()
    refused = process.settle(config.node.scheduling)
    socket_callbacks.install()
    async with trio.open_nursery() as nursery:
        ports = RealPorts(nursery)
        log = NodeLog(
            sys.stderr,
            node=config.node.name,
            level=config.log.level,
            format=config.log.format,
            wall_ms=ports.wall_ms,
        )
        if refused:
            log.warning("the system refused what this node does as well without", **refused)
        for warning in config.warnings:
            log.warning("configuration", problem=warning)
        nursery.start_soon(streams.run, partial(_log_lost_lines, log))
        nursery.start_soon(process.collect_garbage)
        stop = trio.Event()
        on_hangup: list[Callable[[], None]] = []
        await nursery.start(_handle_signals, stop, on_hangup)
        if until_eof:
            nursery.start_soon(stop_at_eof, stop)
        strays = StrayReaper(log)
        if strays.become_subreaper():
            ports.spawn = strays.spawn
            nursery.start_soon(strays.run)
        ports.spawn = ProcessSpawner(ports.spawn, files_max, log).spawn
        manager = ServiceManager.take_from(os.environ, os.getpid(), log)
        directory = await open_directory(config, log, lambda: os.urandom(8).hex(), ports.wall_ms())
        node = Node(config, ports, log, directory)
        if manager is not None:
            stop_s = shutdown.seconds_max(config.limits.hooks, has_attempts=True)
            nursery.start_soon(
                manager.run, node.readiness_problem, lambda: node.hooks.is_loaded, stop, stop_s
            )
        node.metrics.sample("tremula_handler_strays_total", lambda: {(): strays.killed})
        node.metrics.sample("tremula_log_lines_lost_total", lambda: {(): streams.lost})
        node.checks.append(streams.findings)
        on_hangup.append(node.reload)
        described = {"tremula.node": node.name, "tremula.process": "node"}
        with exporting(os.environ, described, log.warning) as export:
            node.checks.append(lambda: export_findings(export))
            try:
                await node.run(stop)
            except RepairDue:
                starts_again = not stop.is_set()
        nursery.cancel_scope.cancel()
    return starts_again


def _log_lost_lines(log: NodeLog, lines: int, problem: str) -> None:
    log.warning("lines of this log were lost", lines=lines, problem=problem)


async def _handle_signals(
    stop: trio.Event,
    on_hangup: list[Callable[[], None]],
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        task_status.started()
        async for number in signals:
            if number != signal.SIGHUP:
                stop.set()
                continue
            for reload in on_hangup:
                reload()
