"""One simulated machine: its production node, clock, ports and crashes.

A crashed node is dead before its own cleanup runs: its links are already cut when the cancellation
reaches its tasks.

The *ports* are the interfaces through which a node reaches the network, clocks and threads. A
`Machine` writes a configuration file, runs the node as a trio task with simulated ports, and keeps
its disk across restarts. Faults call methods such as `crash` and `corrupt_byte`.
"""

import io
import json
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from random import Random
from typing import NamedTuple, Protocol

import apsw
import trio

from cluster.core.config import NodeConfig, load
from cluster.core.net.network import Network
from cluster.core.node.node import Node, Ports
from cluster.core.node.repair import RepairDue
from cluster.core.raft.core import Core
from cluster.core.raft.log import StorageFailed
from cluster.core.storage.disk_space import Disk
from cluster.core.system.logs import NodeLog
from hooks.ports import Spawn
from simulation.limits import configured
from simulation.node.determinism import Scheduler
from simulation.node.links import Links
from simulation.node.sqlite_disk import DISK_BYTES, SimulatedDisks, WriteFault
from simulation.options import Options
from simulation.trace import Trace
from simulation.true_time import EPOCH_MS, TrueTime
from simulation.violation import Violation
from tremula.runtime.loading.registry import Registry

RESERVE_BYTES = 8 << 20  # per disk; small, so that a disk fills up soon
PEER_PORT, CLIENT_PORT, HTTP_PORT = 7471, 7470, 7472


class NodeObserver(Protocol):
    """Checks the nodes of a run."""

    true_time: TrueTime

    def watch(self, machine: Machine) -> None: ...


class ProcessKilled(BaseException):
    """The process was killed in the middle of a call to its disk."""


class SimulatedPorts:
    """Implements `cluster.core.node.node.Ports` for one machine."""

    def __init__(self, machine: Machine, site: Infrastructure, random: Random) -> None:
        self.network: Network = site.links.at(machine.name)
        self.random = random
        self.environment: Mapping[str, str] = {}
        self.spawn: Spawn = _refuse_to_spawn
        self.blocking = self._run_blocking
        self.registry: Registry | None = machine.registry
        self.preallocates_files = False
        self._machine = machine
        self._scheduler = site.scheduler

    def wall_ms(self) -> int:
        return self._machine.wall_ms()

    def asleep_ms(self) -> float:
        return self._machine.true_time.slept_ms

    def disk(self, path: Path) -> Disk:
        return Disk(self._machine.disk.left_bytes, DISK_BYTES)

    async def resolve(self, host: str) -> list[str]:
        await trio.lowlevel.checkpoint()
        raise OSError(f"{host}: the simulator has no DNS")

    async def _run_blocking[*Arguments, T](
        self, function: Callable[[*Arguments], T], *arguments: *Arguments
    ) -> T:
        """Simulate a worker thread, whose disk waits block only those who need its locks."""
        disk = self._machine.disk
        with disk.in_thread():
            result, seconds = self._scheduler.run_as_thread(lambda: function(*arguments))
        await trio.sleep(seconds)
        disk.finish_due_syncs()
        return result


class _Addresses(dict[str, str]):
    """Peer addresses by node. A node that never moved has the default address."""

    def __missing__(self, name: str) -> str:
        return f"{name}:{PEER_PORT}"


class PeerAddresses:
    """The addresses at which nodes listen for peers."""

    def __init__(self) -> None:
        self.current = _Addresses()
        self.configured = _Addresses()  # as the initial members' configuration files list them

    def move(self, name: str) -> None:
        """Change a node's address without notifying its peers or changing their files."""
        self.current[name] = f"{name}:{int(self.current[name].partition(':')[2]) + 10}"


class Infrastructure(NamedTuple):
    """The infrastructure that all machines of a run share."""

    scheduler: Scheduler
    links: Links
    disks: SimulatedDisks
    observer: NodeObserver
    trace: Trace
    folder: Path
    nursery: trio.Nursery
    addresses: PeerAddresses


class _Log(io.StringIO):
    """A node's log. It copies each line to the trace, without the paths that differ between
    runs."""

    def __init__(self, name: str, trace: Trace, folder: Path) -> None:
        super().__init__()
        self._name = name
        self._trace = trace
        self._path_prefixes = (f"{folder}/", f"{Path(__file__).parents[2]}/")

    def write(self, text: str) -> int:
        for line in text.splitlines():
            what = line.split(None, 4)[-1]  # after time, level, node and term
            for place in self._path_prefixes:
                what = what.replace(place, "")
            self._trace.add(trio.current_time(), self._name, "log", what)
        return super().write(text)


class Machine:
    """A host on which a node starts, crashes and restarts with the same disk."""

    def __init__(
        self,
        name: str,
        site: Infrastructure,
        founders: list[str],
        random: Random,
        *,
        joins: bool = False,
    ) -> None:
        self.name = name
        self.true_time = site.observer.true_time
        self.clock_off_ms = 0
        self.clock_drift_ms_per_s = 0.0
        self.registry: Registry | None = None
        self.options: Options | None = None  # the source of some configuration settings
        self.labels: Mapping[str, str] = {}
        self.hook_settings: dict[str, object] = {}  # keys of `[hooks]`
        self.handlers = ""  # permanent tables of its configuration file
        self._hooks: str | None = None  # tables set by `rewrite_hooks`
        self.frozen_until_s = 0.0  # the end of its last freeze
        self.is_alive = False  # a process runs here, perhaps about to exit
        self.node: Node | None = None
        self.log = _Log(name, site.trace, site.folder)
        self.problem: Exception | None = None  # the error with which the node exited by itself
        self.may_fail = False  # a disk fault justifies an exit
        self.is_corrupt = False  # a byte on its disk is corrupt
        self.is_damaged = False  # its disk mishandles a write to the state, until the repair
        self._corruption: Random | None = None
        self.start_count = 0
        self._initial_members = founders
        self._joins = joins  # it is configured to join, and waits to be added
        self._site = site
        self._random = random
        self._folder = site.folder / name
        self._folder.mkdir()
        self.disk = site.disks.add(self._folder, Random(random.getrandbits(64)))
        self.disk.charge_time = self.charge_time = site.scheduler.spend
        self.disk.clock = lambda: site.scheduler.host_time(name)
        self.disk.on_call = self._on_call
        self.on_sync: Callable[[], None] = lambda: None
        self.crash_in: int | None = None  # disk calls until it crashes
        self._scope = trio.CancelScope()
        self._exited = trio.Event()
        self._stop = trio.Event()
        self._should_start = False
        self._is_dying = False
        self._loses_power = False

    @property
    def is_connected(self) -> bool:
        """Whether it is alive and not crashing, so that its actions have external effects."""
        return self.is_alive and not self._is_dying

    def wall_ms(self) -> int:
        """Read this machine's wall clock, which may be wrong."""
        now = trio.current_time()
        off_ms = self.clock_off_ms + int(self.clock_drift_ms_per_s * now) + self.true_time.off_ms
        return EPOCH_MS + int(now * 1000) + self.true_time.slept_ms + off_ms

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
        assert self.node is not None, "checked by the caller"
        assert self.node.core is not None, "checked by the caller"
        return self.node.core

    def start(self) -> None:
        """Start the node, as soon as its previous process has exited."""
        self._should_start = True
        if self.is_alive:
            return
        self._should_start = self._is_dying = False
        self.is_alive = True
        self.frozen_until_s = 0.0
        site = self._site
        site.links.revive(self.name)
        self.disk.revive()
        file = self._write_file()
        ports = SimulatedPorts(self, site, Random(self._random.getrandbits(64)))
        log = NodeLog(self.log, node=self.name, level="info", format="text", wall_ms=ports.wall_ms)
        self.start_count += 1
        site.trace.add(trio.current_time(), self.name, "node", "starts")
        self._scope, self._exited, self._stop = trio.CancelScope(), trio.Event(), trio.Event()
        with site.scheduler.on_host(self.name):
            site.nursery.start_soon(self._run_node, self._configured(load(file, {})), ports, log)

    def crash(self, *, power: bool = False) -> None:
        """Kill the node, or with `power` cut its power, which peers do not notice.

        From now on its actions have no effect.
        """
        self._should_start = False
        if not self.is_alive:
            return
        self._loses_power = self._loses_power or power
        self.crash_in = None
        if not self._is_dying:
            self._is_dying = True
            self._site.links.crash(self.name, silent=power)
            self.disk.kill()
            self._scope.cancel()
            self._site.scheduler.resume(self.name)

    def stop(self) -> None:
        """Stop the node as SIGTERM does."""
        self._should_start = False
        self._stop.set()

    def reload(self) -> None:
        """Reload the node's hooks, usually unchanged, so that a new hook service replaces the old
        one. Do nothing if its hooks are not running yet."""
        hooks = None if self.node is None else self.node.hooks
        if self.is_up and hooks is not None and hooks.is_running:
            config = hooks.runtime.config
            if self._hooks is not None:
                config = load(self._write_file(), {}).hooks
            with self._site.scheduler.on_host(self.name):
                hooks.reload_soon(config)

    def rewrite_hooks(self, hooks: str) -> None:
        """Replace the `[[hooks...]]` tables of its configuration file, and reload them."""
        self._hooks = hooks
        self.reload()

    def corrupt_byte(self, random: Random) -> None:
        """Crash the node, and corrupt one byte on its disk before it restarts."""
        self.may_fail = self.is_corrupt = True
        self._corruption = random
        self.crash()

    def damage_state(self, fault: WriteFault) -> None:
        """Have the disk mishandle a write. The node must repair that without an operator."""
        self.is_damaged = True
        self.disk.write_fault = fault

    def wipe(self) -> None:
        """Erase the disk. The next node to start here is new, and waits to be added."""
        assert not self.is_alive, "crash it and wait until it is gone"
        shutil.rmtree(self._folder / "data", ignore_errors=True)
        self._joins = True
        self.is_corrupt = self.is_damaged = False

    async def wait_exited(self) -> None:
        """Wait until no node runs here."""
        if self.is_alive:
            await self._exited.wait()

    def _on_call(self, moment: str) -> None:
        if self.crash_in is not None and not self._is_dying:
            self.crash_in -= 1
            if self.crash_in < 0:
                self.crash(power=self._loses_power)
        if moment == "after sync" and not self._is_dying:
            self.on_sync()
        if self._is_dying:
            raise ProcessKilled

    async def _run_node(self, config: NodeConfig, ports: Ports, log: NodeLog) -> None:
        try:
            with self._scope:
                await self._serve(config, ports, log)
        except BaseException as problem:
            if not self._is_dying:  # errors of a crashed node are expected
                if not isinstance(problem, Exception):
                    raise
                self.problem = problem
        finally:
            self._clean_up()

    async def _serve(self, config: NodeConfig, ports: Ports, log: NodeLog) -> None:
        self.node = Node(config, ports, log)
        self._site.observer.watch(self)
        try:
            await self.node.run(self._stop)
        except RepairDue as damage:
            if not (self.is_corrupt or self.is_damaged):
                raise Violation(f"a false alarm on {self.name}: {damage.detail}") from damage
            # Restart the node so that it repairs itself, as the production daemon does.
            self._should_start = self._should_start or self.is_up

    def _clean_up(self) -> None:
        """Clean up after an exited process, as the operating system does."""
        self._site.links.crash(self.name)
        if self.node is not None:
            _close_node(self.node)
        self.disk.kill()
        if self._loses_power:
            self.disk.lose_power()
        if self._corruption is not None:
            # in a log's newest transaction, corruption looks like a torn write
            self.disk.corrupt_byte(self._corruption, spared="raft.db-wal")
        self._corruption = None
        self._loses_power = False
        self.crash_in = None
        self.node = None
        self.is_alive = False
        self._exited.set()
        if self._should_start:
            self.start()

    def _configured(self, config: NodeConfig) -> NodeConfig:
        """Apply the limits that the seed has drawn."""
        if self.options is None:
            return config
        limits = dict(self.options.limits)
        if self.options.compact_entries:
            limits["raft.log_entries_max"] = self.options.compact_entries
        return configured(config, limits)

    def _write_file(self) -> Path:
        file = self._folder / "node.toml"
        file.write_text(self._config_text())
        return file

    def _config_text(self) -> str:
        places = self._site.addresses
        joins = ", ".join(
            f'"{places.current[name]}"' for name in self._initial_members if name != self.name
        )
        peers = ", ".join(
            f'{{name="{name}", address="{places.configured[name]}"}}'
            for name in self._initial_members
        )
        cluster = f"join = [{joins}]" if self._joins else f"peers = [{peers}]"
        ttl_ms = self.options.member_ttl_ms if self.options else 10_000
        labels = ", ".join(f"{json.dumps(k)} = {json.dumps(v)}" for k, v in self.labels.items())
        settings = (f"{key} = {json.dumps(value)}\n" for key, value in self.hook_settings.items())
        return (
            f'[node]\nname = "{self.name}"\ndata_dir = "data"\n'
            f"labels = {{{labels}}}\n"
            f"disk_reserve_bytes = {RESERVE_BYTES}\n"
            f"[cluster]\n{cluster}\n"
            f'[listen]\npeer = "{places.current[self.name]}"\n'
            f'client = "{self.name}:{CLIENT_PORT}"\n'
            f'http = "{self.name}:{HTTP_PORT}"\n[tls]\ninsecure = true\n'
            f"[hooks]\n{''.join(settings)}"
            f"[limits.hooks]\nmember_ttl = '{ttl_ms}ms'\nkeepalive = '{ttl_ms // 4}ms'\n"
            f"lease_margin = '{max(ttl_ms // 10, 500)}ms'\nwebhook_idle = '{ttl_ms // 40}ms'\n"
            "disabled_retention = '300ms'\n"
            f"{self.handlers}{self._hooks or ''}"
        )


def _is_open(connection: apsw.Connection) -> bool:
    try:
        connection.in_transaction  # noqa: B018 - raises if the connection is closed
    except apsw.ConnectionClosedError:
        return False
    return True


def _close_node(node: Node) -> None:
    if node.engine is not None:
        _close(node.engine.core.log.close)  # type: ignore[attr-defined]
        _close(node.engine.snapshots.stop_sending)
    if node.storage is not None:
        _close(node.storage.machine.connection.close)
    _close(node.directory.close)


def _close(close: Callable[[], None]) -> None:
    try:
        close()
    except apsw.Error, StorageFailed, OSError, ProcessKilled:
        pass  # a node that stopped cleanly has closed it already


async def _refuse_to_spawn(*arguments: object, **options: object) -> trio.Process:
    raise OSError("a simulated machine has no processes")
