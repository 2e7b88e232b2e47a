"""Secrets in keys, events and workflow runs, which a client erases.

Once an erasure is reported as done, no file of a member may contain its secrets. Values that were
not erased must stay.

An *erasure* removes a key's old values, or the payload of an event or a run, from every node.
`erasure.start` takes either a key, or `None` and a revision.
"""

import shutil
from collections.abc import Sequence
from random import Random
from typing import Any

from simulation.node.environment import Environment
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.node.workloads.handler_checks import log_of
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.events.event import VALUE_OR_PAYLOAD, Event

NUMBER = 2_900  # each client number identifies a simulated host
PREFIX = "erased/"
TOPIC = "erased.payloads"
REPEATS = (1, 1, 300)  # a long value spans several pages
RUN_SHARE = 0.3  # of the rounds


class Erasures(ClientsWorkload):
    """One client that writes secrets, erases them, and searches the members' files."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.pending: dict[int, list[bytes]] = {}  # the secrets of each unfinished erasure
        self.erased: list[bytes] = []
        self.kept: dict[int, bytes] = {}  # values that must stay, by revision
        world.has_erasures = True
        super().__init__(world, random, Eraser, [NUMBER])

    def search(self, name: str, secrets: Sequence[bytes]) -> None:
        """Check that no file in a node's data directory has one of the secrets."""
        for path in sorted((self.world.site.folder / name).rglob("*")):
            data = path.read_bytes() if path.is_file() else b""
            for secret in secrets:
                if secret in data:
                    raise Violation(f"{path.name} of {name} still has the erased {secret!r}")

    def check(self, events: Sequence[Event]) -> None:
        """Check what every member's readers get, from its memory and from its disk."""
        for machine in self.world.members():
            assert machine.node is not None, "all members are up at the end"
            node = machine.node
            for event in log_of(node):
                if event.topic != TOPIC and not (event.key or "").startswith(PREFIX):
                    continue
                (read,) = node.read_events(event.revision, 1, 1)
                # The slice drops the `b'` and `'`.
                if any(repr(secret)[2:-1] in repr(read) for secret in self.erased):
                    raise Violation(f"{machine.name} still serves the erased {read}")
                served = read.data[VALUE_OR_PAYLOAD]
                if self.kept.get(event.revision, served) != served:
                    raise Violation(f"{read} was erased without a request")


class Eraser(RoundsClient[Erasures]):
    """Each round writes secrets under a new key or into a new run, and starts one erasure."""

    ROUNDS = 4

    async def play_round(self, client: TrioClient) -> None:
        if self.random.random() < RUN_SHARE:
            await self._erase_run(client)
        else:
            await self._erase_key_or_event(client)
        await self.finish(client)

    async def _erase_run(self, client: TrioClient) -> None:
        """Act as a run's worker. A real one could still send a secret after the erasure."""
        queue = member = f"erased-{self.random.getrandbits(32):x}"
        group = f"job.{queue}"
        secrets = [self._draw_secret() for _ in range(4)]
        payload, name, result, error = (f'"{secret.decode()}"' for secret in secrets)
        submitted = await self.send(client, "job.submit", queue, "run", payload.encode())
        await self.send(client, "group.join", group, member, 3_000)
        fetched = await self.send(client, "group.fetch", group, member, 1, 1_000)
        if not (submitted.is_ok and fetched.is_ok):
            return
        run, token = submitted.result[0], fetched.result[0]
        for request, *args in (
            ("workflow.begin",),
            ("workflow.step", [], name, False, 0, result),
            ("workflow.step", [], "failing", False, 0, None, error, 60_000),
        ):
            if not (await self.send(client, request, group, run, token, *args)).is_ok:
                return
        if (started := await self.send(client, "erasure.start", None, run)).is_ok:
            self.workload.pending[started.result] = secrets

    async def _erase_key_or_event(self, client: TrioClient) -> None:
        key = f"{PREFIX}{self.random.getrandbits(32):x}"
        written = [await self._write(client, "put", key) for _ in range(2)]
        await self.send(client, "txn", [], [["get", key]], [])  # the session remembers the value
        published = await self._write(client, "publish", TOPIC, key)
        current = await self._write(client, "put", key)
        if None in (*written, published, current):
            return  # a write with an unknown outcome may still happen
        by_key = self.random.random() < 0.7
        erased: Any = written if by_key else [published]
        kept: Any = [published, current] if by_key else [*written, current]
        target = (key,) if by_key else (None, erased[0][0])
        started = await self.send(client, "erasure.start", *target)
        self.workload.kept |= {revision: value for revision, value, _ in kept}
        if started.is_ok:
            self.workload.pending[started.result] = [secret for _, _, secret in erased]

    def _draw_secret(self) -> bytes:
        return b"secret-%016x" % self.random.getrandbits(64)

    async def _write(
        self, client: TrioClient, name: str, *args: str
    ) -> tuple[int, bytes, bytes] | None:
        """Write a new secret. Return the revision, the value and the secret."""
        secret = self._draw_secret()
        value = secret * self.random.choice(REPEATS)
        response = await self.call(
            f"{name} {args} {secret!r}", client.request(name, [*args, value])
        )
        return (response.result, value, secret) if response.is_ok else None

    async def finish(self, client: TrioClient) -> bool:
        """Poll the pending erasures, search the files after each finished one, and return whether
        all are done."""
        workload = self.workload
        for erasure_id in list(workload.pending):
            response = await self.send(client, "erasure.get", erasure_id)
            if not response.is_ok:
                continue
            for node in response.result["nodes"]:
                # Old files that a node has set aside block it, so delete them as an operator would.
                if node["state"] == "blocked":
                    for path in (self.world.site.folder / node["node"]).rglob("forgotten-*"):
                        shutil.rmtree(path)
                elif response.result["state"] == "done":
                    workload.search(node["node"], workload.pending[erasure_id])
            if response.result["state"] == "done":
                workload.erased += workload.pending.pop(erasure_id)
        return not workload.pending
