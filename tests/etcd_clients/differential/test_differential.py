"""Send the same random requests to etcd and to Tremula, and compare responses and watch streams.

A failure names its seed. TREMULA_ETCD_SEEDS=7:8 repeats seed 7.
"""

import os
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.etcd_clients.differential.requests import Generator, Message
from tests.etcd_clients.differential.server import Server
from tests.harness.etcd.stores import Store, open_etcd

PROGRAMS = ("etcd",)
REQUESTS = 250
WATCHES_MAX = 4


class Comparison:
    """One seed on both servers."""

    def __init__(self, seed: int, etcd: Server, tremula: Server, seen: Counter[str]) -> None:
        self._seed = seed
        self._servers = etcd, tremula
        self._generator = Generator(seed)
        self._watches: list[tuple[Message, list[Iterator[Message]]]] = []
        self._seen = seen

    def run(self) -> None:
        for server in self._servers:
            server.reset()
        for _ in range(REQUESTS):
            path, request = self._generator.request()
            if path == "watch":
                self._start_watch(request)
            elif path == "kv/compaction":
                self._end_watches()  # whether a compaction overtakes a watch depends on timing
                if "header" in self._call(path, request):
                    self._generator.compacted = request["revision"].position
            else:
                self._call(path, request)
        self._end_watches()

    def _call(self, path: str, request: Message) -> Message:
        _, response = self._agree(request, [each.call(path, request) for each in self._servers])
        self._generator.head = len(self._servers[0].revisions) - 1
        self._seen[response.get("error", path)] += 1
        return response

    def _start_watch(self, request: Message) -> None:
        streams = [server.watch(request) for server in self._servers]
        assert self._agree(request, [next(stream) for stream in streams])["created"]
        self._watches.append((request, streams))
        if len(self._watches) == WATCHES_MAX:
            self._end_watches()

    def _end_watches(self) -> None:
        """Make a change that each watch must report, and compare its stream up to there."""
        while self._watches:
            request, streams = self._watches.pop()
            self._call("kv/put", {"key": request["key"], "value": b"end"})
            if request.get("filters") == ["NOPUT"]:
                self._call("kv/deleterange", {"key": request["key"]})
            events = [_read_until(stream, self._generator.head) for stream in streams]
            self._seen["watch events"] += len(self._agree(request, events))

    def _agree(self, request: Message, results: list[Any]) -> Any:
        etcd, tremula = results
        assert etcd == tremula, f"seed {self._seed}: {request}\netcd:    {etcd}\nTremula: {tremula}"
        return etcd


def _read_until(stream: Iterator[Message], last: int) -> list[Message]:
    """Return the events up to a revision, or up to and including the end of the watch."""
    events: list[Message] = []
    reached = -1
    with closing(stream):
        for message in stream:
            if "events" not in message:
                return [*events, message]
            revisions = [event["kv"]["mod_revision"] for event in message["events"]]
            assert revisions[0] > reached, f"a revision is split or out of order: {message}"
            events += message["events"]
            if (reached := revisions[-1]) >= last:
                break
    return events


def compare(seeds: range, etcd_port: int, tremula_port: int, seen: Counter[str]) -> None:
    with closing(Server(etcd_port)) as etcd, closing(Server(tremula_port)) as tremula:
        for seed in seeds:
            Comparison(seed, etcd, tremula, seen).run()


@pytest.mark.costly
@pytest.mark.parametrize(
    "seeds",
    [pytest.param("0:6", marks=pytest.mark.slow), pytest.param("6:206", marks=pytest.mark.full)],
)
async def test_responses_and_watches_agree(store: Store, tmp_path: Path, seeds: str) -> None:
    """Tremula is used through a follower, and its leader is killed after half of the seeds."""
    chosen = range(*map(int, os.environ.get("TREMULA_ETCD_SEEDS", seeds).split(":")))
    half, node, seen = len(chosen) // 2, await store.follower(), Counter[str]()
    async with open_etcd(tmp_path / "etcd", size=1) as etcd:
        ports = etcd.ports[0], store.ports[node]
        await trio.to_thread.run_sync(compare, chosen[:half], *ports, seen)
        await store.kill_leader(sparing=node)
        await trio.to_thread.run_sync(compare, chosen[half:], *ports, seen)
    print(*(f"{count:7} {name}" for name, count in seen.most_common()), sep="\n")
    assert all(seen[name] for name in ("kv/txn", "kv/range", "watch events"))
