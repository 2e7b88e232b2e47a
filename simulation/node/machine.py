"""One simulated machine: its production node, clock, ports and crashes.

A crashed node is dead before its own cleanup runs: its links are already cut when the cancellation
reaches its tasks.
"""

from __future__ import annotations

import io
import json
import shutil
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import NamedTuple, Protocol, TypeVar, TypeVarTuple

import apsw
import trio

from cluster.config import NodeConfig, load
from cluster.logs import NodeLog
from cluster.net.network import Network
from cluster.node.node import Node, Ports
from cluster.raft.core import Core
from cluster.raft.log import StorageFailed
from cluster.storage.disk_space import Disk
from hooks.ports import Spawn
from hooks.registry import Registry
from simulation.node.determinism import Scheduler
from simulation.node.links import Links
from simulation.node.sqlite_disk import DISK_BYTES, SimulatedDisks
from simulation.options import Options
from simulation.trace import Trace
from simulation.true_time import EPOCH_MS, TrueTime
from simulation.violation import Violation

RESERVE_BYTES = 8 << 20  # per disk; small, so that a disk fills up soon
PEER_PORT, CLIENT_PORT, HTTP_PORT = 7471, 7470, 7472

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")


class Watcher(Protocol):
    """Checks the nodes of a run."""

    sky: TrueTime

    def watch(self, machine: Machine) -> None: ...


class Died(BaseException):
    """The process was killed in the middle of a call to its disk."""


class SimulatedPorts:
    """Implements `cluster.node.node.Ports` for one machine."""

    def __init__(self, machine: Machine, site: Site, random: Random) -> None:
        self.network: Network = site.links.at(machine.name)
        self.random = random
        self.environment: Mapping[str, str] = {}
        self.spawn: Spawn = _refuse_to_spawn
        self.blocking = self._aside
        self.registry: Registry | None = machine.registry
        self._machine = machine
        self._scheduler = site.scheduler

    def wall_ms(self) -> int:
        machine, now = self._machine, trio.current_time()
        drifted_ms = int(machine.clock_drift_ms_per_s * now)
        off_ms = machine.clock_off_ms + drifted_ms + machine.sky.off_ms
        return EPOCH_MS + int(now * 1000) + machine.sky.slept_ms + off_ms

    def asleep_ms(self) -> float:
        return self._machine.sky.slept_ms

    def disk(self, path: Path) -> Disk:
        return Disk(self._machine.disk.left_bytes, DISK_BYTES)

    async def _aside(self, function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """Simulate a worker thread, whose disk waits block no other task."""
        result, seconds = self._scheduler.spent_aside(lambda: function(*arguments))
        await trio.sleep(seconds)
        return result


class _Addresses(dict[str, str]):
    """Peer addresses by node. A node that never moved has the default address."""

    def __missing__(self, name: str) -> str:
        return f"{name}:{PEER_PORT}"


class Places:
    """The addresses at which nodes listen for peers."""

    def __init__(self) -> None:
        self.now = _Addresses()
        self.written = _Addresses()  # as the initial members' configuration files list them

    def move(self, name: str) -> None:
        """Change a node's address without notifying its peers or changing their files."""
        self.now[name] = f"{name}:{int(self.now[name].partition(':')[2]) + 10}"


class Site(NamedTuple):
    """The infrastructure that all machines of a run share."""

    scheduler: Scheduler
    links: Links
    disks: SimulatedDisks
    observer: Watcher
    trace: Trace
    folder: Path
    nursery: trio.Nursery
    places: Places


class _Log(io.StringIO):
    """A node's log. It copies each line to the trace, without the paths that differ between
    runs."""

    def __init__(self, name: str, trace: Trace, folder: Path) -> None:
        super().__init__()
        self._name = name
        self._trace = trace
        self._places = (f"{folder}/", f"{Path(__file__).parents[2]}/")

    def write(self, text: str) -> int:
        if " a request met a fault " in text:
            raise Violation(text)  # a node survives this, but the run fails
        for line in text.splitlines():
            what = line.split(None, 4)[-1]  # after time, level, node and term
            for place in self._places:
                what = what.replace(place, "")
            self._trace.add(trio.current_time(), self._name, "log", what)
        return super().write(text)


class Machine:
    """A host on which a node starts, crashes and restarts with the same disk."""

    def __init__(
        self, name: str, site: Site, founders: list[str], random: Random, *, joins: bool = False
    ) -> None:
        self.name = name
        self.sky = site.observer.sky
        self.clock_off_ms = 0
        self.clock_drift_ms_per_s = 0.0
        self.registry: Registry | None = None
        self.options: Options | None = None  # the source of some configuration settings
        self.labels: Mapping[str, str] = {}
        self.handlers = ""  # permanent tables of its configuration file
        self._hooks: str | None = None  # tables set by `rewrite`
        self.frozen_until_s = 0.0  # the end of its last freeze
        self.is_alive = False  # a process runs here, perhaps about to exit
        self.node: Node | None = None
        self.log = _Log(name, site.trace, site.folder)
        self.problem: Exception | None = None  # the error with which the node exited by itself
        self.may_fail = False  # a disk fault justifies an exit
        self.is_rotten = False  # a byte on its disk is corrupt
        self._rot: Random | None = None
        self.lives = 0
        self._founders = founders
        self._joins = joins  # it is configured to join, and waits to be added
        self._site = site
        self._random = random
        self._folder = site.folder / name
        self._folder.mkdir()
        self.disk = site.disks.add(self._folder, Random(random.getrandbits(64)))
        self.disk.sync_takes = self.work_takes = site.scheduler.spend
        self.disk.on_call = self._on_call
        self.on_sync: Callable[[], None] = lambda: None
        self._calls_left: int | None = None  # disk calls until it crashes
        self._scope = trio.CancelScope()
        self._gone = trio.Event()
        self._stop = trio.Event()
        self._is_wanted = False
        self._dies = False
        self._loses_power = False

    @property
    def is_connected(self) -> bool:
        """Whether it is alive and not crashing, so that its actions have external effects."""
        return self.is_alive and not self._dies

    @property
    def is_up(self) -> bool:
        """Whether it is alive, and neither crashing nor stopping."""
        return self.is_connected and not self._stop.is_set()

    @property
    def is_leader(self) -> bool:
        return self.is_connected and self.has_core and self.core.is_leader

    @property
    def has_core(self) -> bool:
        """Whether its node takes part in Raft and has not closed its state.

        A node may be frozen between closing its state and exiting.
        """
        node = self.node
        return node is not None and node.core is not None and _is_open(node.machine.connection)

    @property
    def core(self) -> Core:
        """The Raft core. Check `has_core` first."""
        assert self.node is not None, "the caller has looked"
        assert self.node.core is not None, "the caller has looked"
        return self.node.core

    def start(self) -> None:
        """Start the node, as soon as its previous process has exited."""
        self._is_wanted = True
        if self.is_alive:
            return
        self._is_wanted = self._dies = False
        self.is_alive = True
        self.frozen_until_s = 0.0
        site = self._site
        site.links.revive(self.name)
        self.disk.revive()
        file = self._write_file()
        ports = SimulatedPorts(self, site, Random(self._random.getrandbits(64)))
        log = NodeLog(self.log, node=self.name, level="info", format="text", wall_ms=ports.wall_ms)
        self.lives += 1
        site.trace.add(trio.current_time(), self.name, "node", "starts")
        self._scope, self._gone, self._stop = trio.CancelScope(), trio.Event(), trio.Event()
        with site.scheduler.on(self.name):
            site.nursery.start_soon(self._live, self._configured(load(file, {})), ports, log)

    def crash(self, *, power: bool = False) -> None:
        """Kill the node, or with `power` cut its power, which peers do not notice.

        From now on its actions have no effect.
        """
        self._is_wanted = False
        if not self.is_alive:
            return
        self._loses_power = self._loses_power or power
        self._calls_left = None
        if not self._dies:
            self._dies = True
            self._site.links.crash(self.name, silent=power)
            self.disk.kill()
            self._scope.cancel()
            self._site.scheduler.go_on(self.name)

    def crash_at_call(self, calls: int | None) -> None:
        """Crash after this many more disk calls. None cancels that."""
        self._calls_left = calls

    def stop(self) -> None:
        """Stop the node as SIGTERM does."""
        self._is_wanted = False
        self._stop.set()

    def reload(self) -> None:
        """Reload the node's hooks, usually unchanged, so that a new hook service replaces the old
        one. Do nothing if its hooks are not running yet."""
        hooks = None if self.node is None else self.node.hooks
        if self.is_up and hooks is not None and hooks.is_running:
            config = hooks.runtime.config
            if self._hooks is not None:
                config = load(self._write_file(), {}).hooks
            with self._site.scheduler.on(self.name):
                hooks.reload_soon(config)

    def rewrite(self, hooks: str) -> None:
        """Replace the `[[hooks...]]` tables of its configuration file, and reload them."""
        self._hooks = hooks
        self.reload()

    def rot(self, random: Random) -> None:
        """Crash the node, and corrupt one byte on its disk before it restarts."""
        self.may_fail = self.is_rotten = True
        self._rot = random
        self.crash()

    def wipe(self) -> None:
        """Erase the disk. The next node to start here is new, and waits to be added."""
        assert not self.is_alive, "crash it and wait until it is gone"
        shutil.rmtree(self._folder / "data", ignore_errors=True)
        self._joins = True
        self.is_rotten = False

    async def gone(self) -> None:
        """Wait until no node runs here."""
        if self.is_alive:
            await self._gone.wait()

    def _on_call(self, moment: str) -> None:
        if self._calls_left is not None and not self._dies:
            self._calls_left -= 1
            if self._calls_left < 0:
                self.crash(power=self._loses_power)
        if moment == "after sync" and not self._dies:
            self.on_sync()
        if self._dies:
            raise Died

    async def _live(self, config: NodeConfig, ports: Ports, log: NodeLog) -> None:
        try:
            with self._scope:
                self.node = Node(config, ports, log)
                self._site.observer.watch(self)
                await self.node.run(self._stop)
        except BaseException as problem:
            if not self._dies:  # errors of a crashed node are expected
                if not isinstance(problem, Exception):
                    raise
                self.problem = problem
        finally:
            self._bury()

    def _bury(self) -> None:
        """Clean up after an exited process, as the operating system does."""
        self._site.links.crash(self.name)
        if self.node is not None:
            _let_go(self.node)
        self.disk.kill()
        if self._loses_power:
            self.disk.lose_power()
        if self._rot is not None:
            # in a log's newest transaction, corruption looks like a torn write
            self.disk.flip(self._rot, spared="raft.db-wal")
        self._rot = None
        self._loses_power = False
        self._calls_left = None
        self.node = None
        self.is_alive = False
        self._gone.set()
        if self._is_wanted:
            self.start()

    def _configured(self, config: NodeConfig) -> NodeConfig:
        """Compact the log much sooner than a configuration file may request."""
        if self.options is None or not self.options.compact_entries:
            return config
        raft = replace(config.raft, log_entries_max=self.options.compact_entries)
        return replace(config, raft=raft)

    def _write_file(self) -> Path:
        file = self._folder / "node.toml"
        file.write_text(self._text())
        return file

    def _text(self) -> str:
        places = self._site.places
        joins = ", ".join(f'"{places.now[name]}"' for name in self._founders if name != self.name)
        peers = ", ".join(
            f'{{name="{name}", address="{places.written[name]}"}}' for name in self._founders
        )
        cluster = f"join = [{joins}]" if self._joins else f"peers = [{peers}]"
        ttl_ms = self.options.member_ttl_ms if self.options else 10_000
        labels = ", ".join(f"{json.dumps(k)} = {json.dumps(v)}" for k, v in self.labels.items())
        return (
            f'[node]\nname = "{self.name}"\ndata_dir = "data"\n'
            f"labels = {{{labels}}}\n"
            f"disk_reserve_bytes = {RESERVE_BYTES}\n"
            f"[cluster]\n{cluster}\n"
            f'[listen]\npeer = "{places.now[self.name]}"\nclient = "{self.name}:{CLIENT_PORT}"\n'
            f'http = "{self.name}:{HTTP_PORT}"\n[tls]\ninsecure = true\n'
            f"[limits.hooks]\nmember_ttl_ms = {ttl_ms}\nkeepalive_ms = {ttl_ms // 4}\n"
            f"lease_margin_ms = {max(ttl_ms // 10, 500)}\n"
            f"{self.handlers}{self._hooks or ''}"
        )


def _is_open(connection: apsw.Connection) -> bool:
    try:
        connection.in_transaction  # noqa: B018 - to ask is the question
    except apsw.ConnectionClosedError:
        return False
    return True


def _let_go(node: Node) -> None:
    if node.engine is not None:
        _close(node.engine.core.log.close)  # type: ignore[attr-defined]
        _close(node.engine.snapshots.stop_sending)
    if node.storage is not None:
        _close(node.storage.machine.connection.close)
    _close(node.directory.close)


def _close(close: Callable[[], None]) -> None:
    try:
        close()
    except (apsw.Error, StorageFailed, OSError, Died):
        pass  # a node that stopped cleanly has closed it already


async def _refuse_to_spawn(*arguments: object, **options: object) -> trio.Process:
    raise OSError("a simulated machine has no processes")
