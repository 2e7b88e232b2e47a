"""Reload hooks in real processes, by signal and by file change, without running an event twice."""

import signal
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.harness.growing_files import complete_lines
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.events.publisher import payload

SETTINGS = """
[limits.hooks]
watch_poll = "100ms"

[hooks]
modules = ["mine"]
watch_files = {watch}
"""
MODULE = """
import os
import trio
from tremula import HookContext, hook

@hook("work.>", name="worker", start="earliest", timeout="5s", loop="trio")
async def worker(context: HookContext) -> None:
    await trio.sleep({takes})
    line = f"{{context.revision}} {edition}\\n".encode()
    runs = os.open(os.environ["RUNS"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(runs, line)
    os.close(runs)
"""
ADDED = """
[[hooks.handlers]]
name = "added"
pattern = "work.>"
type = "shell"
shell = true
command = "echo $TREMULA_HOOK_REVISION >> {path}"
start = "latest"
"""


def make_cluster(folder: Path, *, watch: bool) -> RealCluster:
    settings = SETTINGS.format(watch=str(watch).lower())
    return RealCluster(folder, settings=settings, environment={"RUNS": str(folder / "runs")})


def write_module(folder: Path, edition: str, takes: float = 0.002) -> None:
    """Replace the module by renaming a new file, as editors do."""
    fresh = folder / "mine.py.new"
    fresh.write_text(MODULE.format(edition=edition, takes=takes))
    fresh.rename(folder / "mine.py")


def runs(folder: Path) -> list[tuple[int, str]]:
    """Return the revision of each completed event, and the version of the code that handled it."""
    lines = [line.split() for line in complete_lines(folder / "runs")]
    return [(int(revision), edition) for revision, edition in lines]


async def publishing(client: TrioClient, published: list[int], stop: trio.Event) -> None:
    """Publish events for several keys until `stop` is set."""
    while not stop.is_set():
        key = f"k{len(published) % 40}"
        published.append(await client.publish("work.done", b"", key=key))
        await trio.sleep(0.002)  # sleep: paces the writes


async def logged(cluster: RealCluster, label: str, what: str, times: int = 1) -> None:
    """Wait until a node has logged a string `times` times."""

    async def ask() -> bool:
        return cluster.nodes[label].log().count(what) >= times

    await until(ask, f'{label} logs "{what}" {times} times')


@pytest.mark.slow
@pytest.mark.costly
async def test_a_changed_module_reloads_under_load_and_nothing_runs_twice(tmp_path: Path) -> None:
    """Three nodes detect the change and continue with the new code."""
    write_module(tmp_path, "first")
    async with make_cluster(tmp_path, watch=True) as cluster, cluster.client() as client:
        published: list[int] = []
        stop = trio.Event()

        async def seen(edition: str) -> None:
            async def ask() -> bool:
                return any(by == edition for _, by in runs(tmp_path))

            await until(ask, f"an event is handled by the {edition} edition")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(publishing, client, published, stop)
            await seen("first")
            for number, edition in enumerate(("second", "third"), start=1):
                write_module(tmp_path, edition)
                for label in cluster.nodes:
                    await logged(cluster, label, "reloaded changes", number)
                await seen(edition)
            stop.set()

        async def all_done() -> bool:
            return {revision for revision, _ in runs(tmp_path)} >= set(published)

        await until(all_done, "every event is handled")
        times = Counter(revision for revision, _ in runs(tmp_path))
        assert set(times) == set(published)
        assert [revision for revision, count in times.items() if count > 1] == []


@pytest.mark.slow
async def test_a_signal_reloads_the_file_and_a_bad_one_changes_nothing(tmp_path: Path) -> None:
    """SIGHUP does nothing for an unchanged file, rejects an invalid one with the line number, and
    otherwise loads the file's handlers. Other sections need a restart."""
    write_module(tmp_path, "first")
    async with make_cluster(tmp_path, watch=False) as cluster, cluster.client() as client:
        for label in cluster.nodes:
            await logged(cluster, label, " serving ")  # logged after the node is ready
        node = cluster.nodes["a"]
        pid = node.pid
        node.send_signal(signal.SIGHUP)
        await logged(cluster, "a", "nothing has changed")

        good = node.file.read_text()
        node.file.write_text(good + '\n[[hooks.handlers]]\nname = "bad"\npatern = "x"\n')
        node.send_signal(signal.SIGHUP)
        await logged(cluster, "a", "reload refused")
        assert "patern: unknown key; did you mean" in node.log()

        async def refused() -> list[dict[str, str]]:
            async with cluster.client("b") as other:
                found: list[dict[str, str]] = (await other.hooks.settings())["load_problems"]
                return found

        (problem,) = await until(refused, "another node reports it")
        assert (problem["node"], problem["name"]) == (node.name, str(node.file))
        assert "patern: unknown key; did you mean" in problem["problem"]
        (tmp_path / "mine.py").write_text("this is no Python")
        node.file.write_text(good)
        node.send_signal(signal.SIGHUP)
        await logged(cluster, "a", "reload refused", 2)
        first = await client.publish("work.done", b"", key="k")

        async def handled() -> bool:
            return (first, "first") in runs(tmp_path)

        await until(handled, "the old code keeps running")

        write_module(tmp_path, "second")
        added = tmp_path / "added"
        raft = "\n[raft]\nheartbeat = '60ms'\n"
        node.file.write_text(good + ADDED.format(path=added) + raft)
        node.send_signal(signal.SIGHUP)
        await logged(cluster, "a", "reloaded changes")
        assert "[raft] has changed and needs a restart" in node.log()

        async def is_member() -> bool:
            rows = {row["handler"]: row for row in await client.request("hooks.list")}
            return bool(rows.get("added", {}).get("members") == 1)

        await until(is_member, "the new handler is there")
        assert await refused() == []
        second = await client.publish("work.done", b"", key="k")

        async def by_both() -> bool:
            reported = added.read_text().split() if added.exists() else []
            return str(second) in reported and second in {
                revision for revision, _ in runs(tmp_path)
            }

        await until(by_both, "old and new handler have the event")
        assert added.read_text().split() == [str(second)], "it starts at the latest event"
        assert node.pid == pid
        reported = await reloads(client, 3)
        assert [accepted for accepted, _ in reported] == [False, False, True]
        assert reported[2][1] == ["handler added added"]


async def reloads(client: TrioClient, count: int) -> list[tuple[bool, list[str]]]:
    """Wait for `count` reload events, and return whether each was accepted and what changed."""

    async def ask() -> list[dict[str, Any]] | None:
        events, _, _ = await client.read_events(1, pattern="hooks.system.config_reloaded")
        return [payload(event) for event in events] if len(events) >= count else None

    found = await until(ask, f"{count} reloads are reported")
    return [(data["accepted"], data["changes"]) for data in found]
