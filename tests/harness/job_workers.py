"""Worker processes for a proof, their records, and a relay that can drop connections."""

import signal
import sys
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from tests.harness.cleanup import kill_at_exit
from tests.harness.paths import ROOT
from tests.harness.ports import HOST
from tremula.net.address import Address

CHUNK_BYTES: Final = 64 * 1024


class WorkerRecord(NamedTuple):
    """A line in which a worker recorded what happened to a job."""

    job: int
    pid: int
    status: str


class Workers:
    """Starts and kills worker processes, and remembers which were killed."""

    def __init__(self, folder: Path, environment: Mapping[str, str]) -> None:
        self.alive: list[trio.Process] = []  # the oldest first
        self.killed: set[int] = set()
        self.folder = folder
        self.program: list[str] = []  # a module, and its arguments before the file
        self._environment = environment
        self._file = folder / "runs"
        self._file.touch()
        self._read_bytes = 0
        self._records: list[WorkerRecord] = []

    async def start(self) -> trio.Process:
        """Start a worker that runs `program`."""
        with (self.folder / "workers.log").open("ab") as log:
            process = await trio.lowlevel.open_process(
                [sys.executable, "-m", *self.program, str(self._file)],
                env=self._environment, cwd=ROOT, stderr=log, start_new_session=True,
            )  # fmt: skip
        kill_at_exit(process.pid)
        self.alive.append(process)
        return process

    async def kill(self, process: trio.Process) -> None:
        """Send SIGKILL to a worker and wait for it to exit."""
        self.alive.remove(process)
        self.killed.add(process.pid)
        process.kill()
        await process.wait()

    def records(self) -> list[WorkerRecord]:
        """Return everything that the workers have recorded so far, in order."""
        with self._file.open("rb") as file:
            file.seek(self._read_bytes)
            text = file.read()
        whole = text[: text.rfind(b"\n") + 1]
        self._read_bytes += len(whole)
        for line in whole.decode().splitlines():
            job, pid, status = line.split()
            self._records.append(WorkerRecord(int(job), int(pid), status))
        return self._records

    async def end(self) -> list[int]:
        """Send SIGTERM to the live workers and return their exit codes."""
        for process in self.alive:
            process.send_signal(signal.SIGCONT)
            process.send_signal(signal.SIGTERM)
        return [await process.wait() for process in self.alive]


class Relay:
    """A TCP proxy to the first reachable node, whose connections can be cut."""

    def __init__(self, nodes: Iterable[Address]) -> None:
        self.endpoint = ""
        self.cuts = 0  # connections
        self.bytes_per_s: int | None = None  # of each connection, in each direction
        self._nodes = tuple(nodes)
        self._streams: set[trio.SocketStream] = set()
        self._dropped: set[trio.SocketStream] = set()

    def cut(self) -> None:
        """Drop all connections, like a firewall that loses its state."""
        self.cuts += len(self._streams)
        for stream in self._streams:
            stream.socket.close()
        self._streams.clear()

    def drop_silently(self) -> None:
        """Discard all further data of the current connections, without closing them."""
        self._dropped |= self._streams

    async def proxy(self, downstream: trio.SocketStream) -> None:
        """Proxy one connection."""
        upstream = await self._connect()
        if upstream is None:
            return
        self._streams.add(downstream)
        try:
            async with upstream, trio.open_nursery() as nursery:
                for source, target in ((downstream, upstream), (upstream, downstream)):
                    nursery.start_soon(self._copy, source, target, nursery.cancel_scope)
        finally:
            self._streams.discard(downstream)

    async def _connect(self) -> trio.SocketStream | None:
        for host, port in self._nodes:
            try:
                return await trio.open_tcp_stream(host, port)
            except OSError:
                continue
        return None

    async def _copy(
        self, source: trio.SocketStream, target: trio.SocketStream, both: trio.CancelScope
    ) -> None:
        try:
            while data := await source.receive_some(CHUNK_BYTES):
                if self._dropped.isdisjoint((source, target)):
                    await target.send_all(data)
                if self.bytes_per_s is not None:
                    await trio.sleep(len(data) / self.bytes_per_s)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass
        both.cancel()


@asynccontextmanager
async def open_relay(nodes: Iterable[Address]) -> AsyncIterator[Relay]:
    """Run a relay on loopback."""
    relay = Relay(nodes)
    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(partial(trio.serve_tcp, relay.proxy, 0, host=HOST))
        relay.endpoint = f"{HOST}:{listeners[0].socket.getsockname()[1]}"
        yield relay
        nursery.cancel_scope.cancel()
