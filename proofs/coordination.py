"""Services behind nginx while nodes and services fail.

Each service is registered by `cluster lease run`, and `cluster template watch` configures a real
nginx with the template of examples/nginx. Nodes, leaders and services are killed and paused. nginx
must drop each service within its TTL plus one second, not counting time without a leader, and must
never reload without a change.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from math import inf
from pathlib import Path
from random import Random
from statistics import median
from typing import Annotated, Final

import trio
import typer

from proofs.reporting.bars import Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from tests.harness.cleanup import kill_at_exit
from tests.harness.paths import ROOT
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.errors import TremulaError

NGINX: Final = os.environ.get("TREMULA_NGINX") or shutil.which("nginx")
GRACE_S: Final = 1.0
POLL_S: Final = 0.05
OUTAGE_S: Final = 0.3  # a longer time in which no node serves a read counts as leaderless
START_S: Final = 180.0
SERVER: Final = """
import socket, sys
with socket.create_server(("127.0.0.1", int(sys.argv[1]))) as server:
    while True:
        with server.accept()[0] as connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\nserved")
"""
# Makes nginx itself report the upstreams of the configuration that it runs.
LISTING: Final = """location /listed { return 200 '{% include "upstream.conf.j2" %}'; }"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The size of the run."""

    seconds: float = 600.0
    services: int = 20
    ttl_s: int = 5
    seed: int = 1


@dataclass(slots=True)
class Absence:
    """A time during which the service on a port was dead or paused."""

    port: int
    start: float
    end: float = inf


Listing = tuple[float, set[int]]  # when nginx was queried, and the ports that it listed


async def prove(folder: Path, options: Options, bars: Bars) -> Outcome:
    """Run the proof in an empty folder. Raises AssertionError if it fails before the checks."""
    assert NGINX, "nginx was not found: put it on the PATH, or set TREMULA_NGINX"
    async with RealCluster(folder) as cluster:
        proof = _Proof(cluster, options)
        try:
            await proof.start()
            async with trio.open_nursery() as observers:
                observers.start_soon(proof.observe_nginx)
                for node in cluster.nodes:
                    observers.start_soon(proof.observe_node, node)
                await proof.inject_faults(bars)
                await proof.until_all_listed()
                observers.cancel_scope.cancel()
            assert (await proof.get("/")).endswith("served"), "nginx reaches no service"
        finally:
            await proof.stop()
        await cluster.until_converged()
    return proof.outcome()


def longest_listed_s(
    absence: Absence, listings: Sequence[Listing], outages: Sequence[tuple[float, float]]
) -> float:
    """Return for how long nginx listed an absent service, not counting the outages."""
    times = [at for at, ports in listings if absence.port in ports and at < absence.end]
    last = max([absence.start, *times])
    overlaps = (min(end, last) - max(start, absence.start) for start, end in outages)
    return last - absence.start - sum(max(0.0, overlap) for overlap in overlaps)


class _Proof:
    def __init__(self, cluster: RealCluster, options: Options) -> None:
        self._cluster = cluster
        self._options = options
        self._random = Random(options.seed)
        self._folder = cluster.folder / "nginx"
        (self._port,) = free_port_numbers(1)
        self._processes: list[trio.Process] = []
        self._services: dict[int, tuple[int, trio.Process]] = {}  # port and process, by number
        self._faults: Counter[str] = Counter()
        self._absences: list[Absence] = []
        self._listings: list[Listing] = []
        self._reads: list[float] = []  # when any node served a linearizable read

    async def start(self) -> None:
        shutil.copytree(ROOT / "examples/nginx", self._folder, ignore=lambda *_: [".tremula"])
        (self._folder / ".tremula").mkdir()
        template = self._folder / "nginx.conf.j2"
        text = template.read_text().replace(":8080;", f":{self._port}; {LISTING}")
        template.write_text(text.replace("error_log stderr;", "error_log stderr notice;"))
        watch = [sys.executable, "-m", "cluster.cli", "template", "watch", "nginx.conf.j2"]
        watch += [".tremula/nginx.conf", "--check", "./nginx.sh -t -q -c {file}"]
        once = await self._spawn("watch", *watch, "--once")
        assert await once.wait() == 0, (self._folder / "watch.log").read_text()
        shutil.copy(self._folder / ".tremula/nginx.conf", self._folder / "loaded")
        await self._spawn("nginx", "./nginx.sh", "-c", "nginx.conf")
        await until(lambda: self.get("/listed"), "nginx responds")
        reload = "./nginx.sh -c nginx.conf -s reload && cat {file} >> loaded"
        await self._spawn("watch", *watch, "--reload", reload)
        for number in range(self._options.services):
            await self._start_service(number)
            await self.until_all_listed()  # one by one, so that the starts starve nothing

    async def stop(self) -> None:
        with trio.CancelScope(shield=True):
            for process in reversed(self._processes):
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()

    async def get(self, path: str) -> str:
        """Return nginx's response, or "" if the connection fails."""
        response = b""
        with suppress(OSError, trio.BrokenResourceError):
            async with await trio.open_tcp_stream(HOST, self._port) as stream:
                await stream.send_all(f"GET {path} HTTP/1.0\r\n\r\n".encode())
                async for data in stream:
                    response += data
        return response.decode()

    async def until_all_listed(self) -> None:
        async def is_exact() -> bool:
            return await self._listed() == {port for port, _ in self._services.values()}

        await until(is_exact, "nginx lists exactly the running services", timeout_s=START_S)

    async def observe_nginx(self) -> None:
        while True:
            self._listings.append((trio.current_time(), await self._listed()))
            await trio.sleep(POLL_S)

    async def observe_node(self, node: str) -> None:
        async with self._cluster.client(node, timeout_ms=500) as client:
            while True:
                with suppress(TremulaError):
                    await client.get("probe")
                    self._reads.append(trio.current_time())
                await trio.sleep(POLL_S)

    async def inject_faults(self, bars: Bars) -> None:
        started_at = trio.current_time()
        deadline = started_at + self._options.seconds
        with bars.phase("faults", self._options.seconds) as bar:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._disturb_nodes, deadline)
                for first in range(min(3, self._options.services)):
                    numbers = range(first, self._options.services, 3)
                    nursery.start_soon(self._disturb_services, numbers, deadline)
                while trio.current_time() < deadline:
                    bar.update(trio.current_time() - started_at)
                    await trio.sleep(1)

    def outcome(self) -> Outcome:
        outages = [(start, end) for start, end in pairwise(self._reads) if end - start > OUTAGE_S]
        listed_s = [longest_listed_s(each, self._listings, outages) for each in self._absences]
        limit_s = self._options.ttl_s + GRACE_S
        late = sum(seconds > limit_s for seconds in listed_s)
        loaded = (self._folder / "loaded").read_text().split("# Rendered")[1:]
        repeated = sum(before == after for before, after in pairwise(loaded))
        reloads = (self._folder / "nginx.log").read_text().count(": reconfiguring")
        outcome = Outcome()
        outcome.checks = [
            Check(
                f"dropped within {limit_s:g} s",
                bool(listed_s) and not late,
                f"{late} of {len(listed_s)} late; the slowest: {max(listed_s, default=0):.2f} s",
            ),
            Check(
                "no reload without a change",
                not repeated and 0 < reloads < len(loaded),
                f"{reloads} reloads for {len(loaded) - 1 - repeated} changes",
            ),
        ]
        outcome.statistics = [
            ("faults", ", ".join(f"{n} x {fault}" for fault, n in sorted(self._faults.items()))),
            ("leaderless", f"{sum(b - a for a, b in outages):.1f} s in {len(outages)} outages"),
            ("dropped after", f"{median(listed_s or [0]):.2f} s at the median"),
            ("nginx", f"queried {len(self._listings):,} times"),
        ]
        return outcome

    async def _listed(self) -> set[int]:
        while not (response := await self.get("/listed")):
            await trio.sleep(POLL_S)
            assert self._processes[1].poll() is None, "nginx has exited"
        return {int(port) for port in re.findall(r"server [\d.]+:(\d+);", response)}

    async def _disturb_nodes(self, deadline: float) -> None:
        cluster = self._cluster
        while trio.current_time() < deadline:
            await trio.sleep(self._random.uniform(1, 4))
            leader = await cluster.leader()
            node = self._random.choice([leader, *cluster.nodes])
            fault = self._random.choice(("kill", "pause"))
            self._faults[f"{fault} {'leader' if node == leader else 'follower'}"] += 1
            if fault == "kill":
                await cluster.kill(node)
                await trio.sleep(self._random.uniform(1, 4))
                await cluster.start(node)
            else:
                cluster.pause(node)
                await trio.sleep(self._random.uniform(1, 8))
                cluster.resume(node)
                await cluster.ready(node)

    async def _disturb_services(self, numbers: Sequence[int], deadline: float) -> None:
        faults = {"kill": signal.SIGKILL, "pause": signal.SIGSTOP, "stop": signal.SIGTERM}
        while trio.current_time() < deadline:
            await trio.sleep(self._random.uniform(0, 3))
            number = self._random.choice(numbers)
            port, process = self._services[number]
            assert process.poll() is None, f"service {number} exited by itself"
            (fault,) = self._random.choices([*faults], (2, 2, 1))
            self._faults[f"{fault} service"] += 1
            process.send_signal(faults[fault])
            self._absences.append(absence := Absence(port, trio.current_time()))
            await trio.sleep(self._options.ttl_s + GRACE_S + self._random.uniform(1, 4))
            if fault == "pause":
                absence.end = trio.current_time()
                process.send_signal(signal.SIGCONT)
            else:
                await self._start_service(number)

    async def _start_service(self, number: int) -> None:
        (port,) = free_port_numbers(1)
        process = await self._spawn(
            f"service-{number}", sys.executable, "-m", "cluster.cli", "lease", "run",
            "--key", f"services/web/{number}", "--value", f"{HOST}:{port}",
            "--ttl", f"{self._options.ttl_s}s", "--", sys.executable, "-S", "-c", SERVER, str(port),
        )  # fmt: skip
        self._services[number] = port, process

    async def _spawn(self, name: str, *command: str) -> trio.Process:
        nodes = self._random.sample([*self._cluster.nodes], len(self._cluster.nodes))
        environment = self._cluster.cli_environment(nodes)
        environment["PATH"] = os.pathsep.join((os.path.dirname(str(NGINX)), environment["PATH"]))
        with (self._folder / f"{name}.log").open("ab") as log:
            process = await trio.lowlevel.open_process(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self._folder,
                env=environment, start_new_session=True,
            )  # fmt: skip
        kill_at_exit(process.pid)
        self._processes.append(process)
        return process


def main(
    seconds: Annotated[float, typer.Option("--seconds", min=1, help="Duration of faults.")] = 600,
    services: Annotated[int, typer.Option("--services", min=1, help="Number of services.")] = 20,
    ttl_s: Annotated[int, typer.Option("--ttl", min=1, help="Their TTL in seconds.")] = 5,
    seed: Annotated[int, typer.Option("--seed", help="Seed for the choice of faults.")] = 1,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the folder with the nodes' data and logs.")
    ] = False,
) -> None:
    """Run services behind nginx while nodes, leaders and services are killed and paused.

    Check that nginx drops each service in time, and that it never reloads without a change.
    """

    async def proof(folder: Path, bars: Bars) -> Outcome:
        options = Options(seconds=seconds, services=services, ttl_s=ttl_s, seed=seed)
        return await prove(folder, options, bars)

    run_proof("services behind nginx, killed and paused", proof, keep=keep)


if __name__ == "__main__":
    typer.run(main)
