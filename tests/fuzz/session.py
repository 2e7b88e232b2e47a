"""Send damaged requests to a live node, and report crashes, faults and changes after a refusal."""

import io
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import msgpack
import trio

from cluster.cli.daemon import RealPorts
from cluster.core.config import load
from cluster.core.machine import operations
from cluster.core.machine.machine import Machine
from cluster.core.net.network import TcpNetwork
from cluster.core.node.node import Node
from cluster.core.system.logs import NodeLog
from tests.cluster.raw_client import RawClient
from tests.fuzz.examples import FOLLOW_UPS, RULE, prepare
from tests.fuzz.values import damage, encode
from tests.harness.ports import HOST, free_ports
from tests.harness.waiting import until
from tremula.errors import WRITE_QUEUE
from tremula.protocol import ERROR, OK
from tremula.requests import REQUESTS, Kind

TIMEOUT_MS = 20_000
IN_FLIGHT_MAX = 50
NARROW = ["keys.write:app/", "topics.publish:orders.>", "groups.use:shop", "jobs.work:mail"]
CALLERS = ("operator@solo", "token:developer", "token:narrow")
BOOKKEEPING = (
    "meta", "sessions", "session_results", "session_messages", "session_owners", "event_batches",
)  # fmt: skip
"""Tables that change with every entry. Changes to events are detected by the revision."""
WAITS = {
    "job.wait": 2,
    "reply.wait": 1,
    "call.wait": 1,
    "hooks.wait": 2,
    "group.fetch": 4,
    "workflow.watch": 4,
    "erasure.watch": 1,
}
"""The position of the wait time in each request's arguments."""
STREAM_ID = 1
"""The id of the stream of etcd watches that the examples name."""


class StepTimer(trio.abc.Instrument):
    """Measures the longest CPU time for which a task of the node blocks the event loop."""

    def __init__(self) -> None:
        self.longest_s = 0.0
        self._ignored = trio.lowlevel.current_task()
        self._began = 0.0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._began = time.thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if task is not self._ignored:
            self.longest_s = max(self.longest_s, time.thread_time() - self._began)


@dataclass
class Report:
    """The results of a fuzzing run."""

    problems: list[str] = field(default_factory=list)
    steps: list[tuple[float, str]] = field(default_factory=list)  # longest step per request
    accepted: int = 0
    refused: int = 0


class Session:
    """A node with one of everything in it, and a connection for each caller."""

    def __init__(self, node: Node, log: io.StringIO, network: TcpNetwork) -> None:
        self.node = node
        self.timer = StepTimer()
        self._log = log
        self._network = network
        operator = (node.directory.path / "operator-token").read_text().strip()
        self._tokens = {CALLERS[0]: operator}
        self._clients: dict[str, RawClient] = {}
        self._last_id = 0
        self._actors: set[str] = set()  # of the operations applied since the last request
        self._hashes: dict[str, int] = {}
        self._hashed_at: object = None

    async def fill(self, has_rules: bool) -> dict[str, list[Any]]:
        """Create the state, and return valid arguments for each request."""
        for name, grants, roles in (("developer", [], ["developer"]), ("narrow", NARROW, [])):
            created = await self.request("token.create", name, grants, roles)
            self._tokens[f"token:{name}"] = created["token"]
        await self.node.client.submit("etcd.declare", ["solo", f"http://{HOST}:2379"])
        examples = await prepare(self.request, f"{HOST}:{free_ports().http}")
        if has_rules:
            await self.request("veto.set", RULE)
            await self.request("veto.set", {"name": "jobs", "queues": "mail", "require": "true"})
            await self.request(
                "veto.set", {"name": "s", "topics": ">", "schema": {"type": "object"}}
            )
        return examples

    async def request(self, name: str, *args: Any) -> Any:
        """Return the result of a request that must succeed."""
        status, result = await self.send(CALLERS[0], name, list(args))
        assert status == OK, (name, result)
        return result

    async def send(self, caller: str, name: str, args: list[Any]) -> tuple[int, Any]:
        """Return the first response to a request."""
        needs_stream = "stream" in REQUESTS[name].argument_names
        if needs_stream:
            await self._open_stream(caller)
        client = self._clients.get(caller) or await self._connect(caller)
        self._last_id = request_id = self._last_id + 1
        if REQUESTS[name].kind is Kind.ONE_WAY:
            client.session.send_nowait(encode([0, name, args, None]))
            name, args = "ping", []
        client.session.send_nowait(encode([request_id, name, args, [0, 0, TIMEOUT_MS]]))
        response = await client.receive()
        while needs_stream and response is not None and response[0] == STREAM_ID:
            response = await client.receive()
        assert response is not None, "the node closed the connection without a reason"
        is_violation = response[0] == 0
        if is_violation or needs_stream or response[1] not in (OK, ERROR):  # end its stream
            self._clients.pop(caller).session.close()
        return response[1], response[2]

    async def request_all(self, name: str, calls: Sequence[Sequence[Any]]) -> list[Any]:
        """Send requests that must succeed, many at a time, so that they share their fsyncs."""
        client = self._clients.get(CALLERS[0]) or await self._connect(CALLERS[0])
        results = []
        waiting = list(calls)
        while waiting:
            sent = dict(enumerate(waiting[:IN_FLIGHT_MAX], self._last_id + 1))
            del waiting[:IN_FLIGHT_MAX]
            self._last_id += len(sent)
            client.send(
                *([number, name, args, [0, 0, TIMEOUT_MS]] for number, args in sent.items())
            )
            for _ in sent:
                number, status, result = await client.receive()
                if status == ERROR and result[3].get("queue") == WRITE_QUEUE:  # on a busy machine
                    waiting.append(sent[number])
                    continue
                assert status == OK, (name, result)
                results.append(result)
        return results

    async def connect(self, token: str) -> None:
        """Open an idle connection with a token."""
        self._tokens[token] = token
        await self._connect(token)

    async def check(
        self, caller: str, name: str, args: list[Any], label: str, report: Report
    ) -> None:
        """Send a request, and add to the report what is wrong with its outcome."""
        before, logged = self._state(), self._log.tell()
        self._actors.clear()
        machine = self.node.machine  # an erasure or a defragmentation replaces it
        machine.apply = partial(self._record_actors, machine)
        self.timer.longest_s = 0.0
        status, result = await self.send(caller, name, args)
        report.steps.append((self.timer.longest_s, label))
        if "Traceback" in (lines := self._log.getvalue()[logged:]):
            report.problems.append(f"{label}: {lines[-700:]}")
        elif status != ERROR:
            report.accepted += 1
        elif result[0] != 0:
            report.problems.append(f"{label}: the outcome is unknown: {result[2][:200]}")
        else:
            report.refused += 1
            if len(result[2]) > 20_000:
                report.problems.append(f"{label}: an error of {len(result[2])} characters")
            # A veto is an event, and timers and handlers change the state by themselves.
            is_observed = self.node.machine is machine
            is_quiet = is_observed and result[1] != "vetoed" and self._actors <= {caller}
            if is_quiet and (changed := {key for key, _ in before.items() ^ self._state().items()}):
                report.problems.append(f"{label}: {result[2][:200]}, but changed {changed}")

    def close(self) -> None:
        for client in self._clients.values():
            client.session.close()

    async def _connect(self, caller: str) -> RawClient:
        port = self.node.config.listen.client.port
        client = self._clients[caller] = RawClient(await self._network.connect(HOST, port, None))
        client.send(["tremula", [1], {"token": self._tokens[caller]}])
        greeting = await client.receive()
        assert greeting[1] == 1, greeting
        return client

    async def _open_stream(self, caller: str) -> None:
        """Reconnect, because ids must increase, and open a stream of etcd watches."""
        if caller in self._clients:
            self._clients[caller].session.close()
        client = await self._connect(caller)
        client.send([STREAM_ID, "etcd.watches", [1_000], None])

    def _state(self) -> dict[str, int]:
        self.node.machine.commit()  # it keeps some rows in memory until then
        connection = self.node.machine.connection
        execute = connection.execute
        tables = [
            name for (name,) in execute("SELECT name FROM sqlite_schema WHERE type = 'table'")
        ]
        # Reading every table costs more than most requests, so skip it if no row was written.
        if (version := (connection, connection.total_changes(), tables)) != self._hashed_at:
            self._hashed_at = version
            self._hashes = {
                name: hash(tuple(execute(f"SELECT * FROM {name}")))
                for name in tables
                if name not in BOOKKEEPING
            }
        return {"revision": self.node.machine.revision} | self._hashes

    def _record_actors(
        self, machine: Machine, index: int, term: int, command: bytes, *rest: Any
    ) -> Any:
        for operation in operations.unseal(command[1:])[3] if command[0] == 0 else ():
            reader = msgpack.Unpacker()
            reader.feed(operation)
            reader.read_array_header()
            for _ in range(4):
                reader.skip()
            # The node writes the audit event of an earlier action in the background.
            self._actors.add("node" if b"system.report" in operation[:20] else reader.unpack())
        return Machine.apply(machine, index, term, command, *rest)


@asynccontextmanager
async def open_session(folder: Path) -> AsyncIterator[Session]:
    """Run a single node in this event loop. A crash of the node is raised in the caller."""
    file = folder / "node.toml"
    listen = "".join(f'{key} = "{HOST}:{port}"\n' for key, port in free_ports()._asdict().items())
    file.write_text(f'[node]\nname = "solo"\ndata_dir = "data"\n[listen]\n{listen}')
    async with trio.open_nursery() as nursery:
        ports, lines, stop = RealPorts(nursery), io.StringIO(), trio.Event()
        log = NodeLog(lines, node="solo", level="error", format="text", wall_ms=ports.wall_ms)
        node = Node(load(file, {}), ports, log)
        async with trio.open_nursery() as running:
            running.start_soon(node.run, stop)
            await until(lambda: node.readiness_problem() is None)
            session = Session(node, lines, TcpNetwork(nursery))
            trio.lowlevel.add_instrument(session.timer)
            yield session
            trio.lowlevel.remove_instrument(session.timer)
            session.close()
            stop.set()
        nursery.cancel_scope.cancel()


async def run(folder: Path, seed: int, rounds: int, large_share: float, report: Report) -> None:
    """Damage every request `rounds` times, or more often if it has many parts."""
    random = Random(seed)
    async with open_session(folder) as session:
        examples = await session.fill(has_rules=seed % 2 == 1)
        names = []
        for name, row in REQUESTS.items():
            assert name in examples or row.kind is Kind.INTERNAL or not row.arguments, name
            names += [name] * rounds * (1 + len(repr(examples.get(name))) // 60)
        random.shuffle(names)
        for name in names:
            args, damaged = damage(examples.get(name, []), random, large_share)
            if len(args) > (position := WAITS.get(name, len(args))) and _is_wait(args[position]):
                args[position] = 1
            elif position == len(args) and name in WAITS:
                args.append(1)
            caller = random.choices(CALLERS, (6, 1, 1))[0]
            label = f"seed {seed}: {name} by {caller}: {damaged}"
            accepted = report.accepted
            try:
                await session.check(caller, name, args, label, report)
                if report.accepted > accepted and name in FOLLOW_UPS:
                    await session.check(CALLERS[0], *FOLLOW_UPS[name], f"after {label}", report)
            except BaseException as error:
                print("failed at", label)
                raise error


def _is_wait(value: object) -> bool:
    return value is None or (type(value) is int and 0 <= value < 2**63)
