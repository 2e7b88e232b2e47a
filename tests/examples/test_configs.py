"""Run all examples in configs/examples on three real nodes, and check the effect of each."""

import json
import re
import shutil
from pathlib import Path

import pytest

from tests.harness.growing_files import complete_lines
from tests.harness.leaders import status_of
from tests.harness.paths import ROOT
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import TrioClient

EXAMPLES = ROOT / "configs" / "examples"
NAMES = (
    "cache-invalidation",
    "leader-notification",
    "audit-log",
    "hosts-file",
    "prometheus-discovery",
    "debounced-export",
    "nightly-export",
)
ORDERS = 40


def test_every_example_is_run_here() -> None:
    """A new example must be added to `NAMES`."""
    assert {path.name for path in EXAMPLES.iterdir() if path.is_dir()} == set(NAMES)


@pytest.mark.slow
@pytest.mark.costly
async def test_the_examples_work(tmp_path: Path) -> None:
    """Each node has all examples in its hooks.d, and its own output directory."""
    cluster = RealCluster(tmp_path)
    outputs = {name: prepare(cluster, name) for name in cluster.initial_members}
    async with cluster, cluster.client() as client:
        await leader_notified(cluster, outputs)
        await pages_forgotten(client, outputs)
        await hosts_written(client, outputs)
        await targets_written(client, outputs)
        await orders_exported(client, outputs)
        await everything_audited(client, outputs)
        await night_exported(client, outputs)


def prepare(cluster: RealCluster, name: str) -> Path:
    """Copy all examples for a node, and return its output directory."""
    output = cluster.folder / f"place-{name}"
    (output / "cache").mkdir(parents=True)
    folder = cluster.folder / f"hooks.d-{name}"
    folder.mkdir()
    for example in NAMES:
        shutil.copytree(
            EXAMPLES / example,
            folder,
            dirs_exist_ok=True,
            ignore=shutil.ignore_patterns("__pycache__"),
        )
    node = cluster.nodes[name]
    node.settings = f'[hooks]\ndirectory = "{folder}"\nrequired = true\n'
    node.environment = {"TREMULA_EXAMPLES": str(output)}
    return output


async def leader_notified(cluster: RealCluster, outputs: dict[str, Path]) -> None:
    """Force an election, and check that exactly one node logs it."""
    await cluster.stop(first := await cluster.leader())
    leader = await cluster.leader(other_than=first)
    term = (await status_of(cluster, leader))["term"]  # it may lead in other terms too
    await cluster.start(first)

    async def ask() -> list[str]:
        found = [path / "leaders.log" for path in outputs.values()]
        lines = [line for path in found for line in complete_lines(path)]
        lines = [line for line in lines if re.search(rf'"term": {term}\b', line)]
        return [line for line in lines if f'"new_leader": "{leader}"' in line]

    assert len(await until(ask, "the election of the new leader is reported")) == 1


async def pages_forgotten(client: TrioClient, outputs: dict[str, Path]) -> None:
    """Check that every node removes the changed page from its cache and keeps the other page."""
    for output in outputs.values():
        for page in ("about", "news"):
            (output / "cache" / page).write_text("old")
    await client.put("pages/about", b"new")

    async def ask() -> bool:
        return not any((output / "cache" / "about").exists() for output in outputs.values())

    await until(ask, "the cached page is gone on every node")
    assert all((output / "cache" / "news").exists() for output in outputs.values())


async def hosts_written(client: TrioClient, outputs: dict[str, Path]) -> None:
    """Check that a key adds a line on every node, and that deleting the key removes it."""
    await client.put("hosts/db1", b"10.0.0.5")
    await on_every_node(outputs, "hosts", "10.0.0.5\tdb1.internal\n", True)
    await client.delete("hosts/db1")
    await on_every_node(outputs, "hosts", "db1", False)


async def targets_written(client: TrioClient, outputs: dict[str, Path]) -> None:
    """Check that one file lists the members, and the other the registered targets."""
    await on_every_node(outputs, "members.json", ":9100", True)
    await client.put("targets/shop", b'{"targets": ["10.0.0.9:8080"], "labels": {"job": "shop"}}')
    await on_every_node(outputs, "targets.json", "10.0.0.9:8080", True)
    (name, output) = next(iter(outputs.items()))
    groups = json.loads((output.parent / f"hooks.d-{name}" / "members.json").read_text())
    assert all(group["labels"]["job"] == "node" for group in groups)


async def orders_exported(client: TrioClient, outputs: dict[str, Path]) -> None:
    """Write many orders in a row, and check that the latest export contains them all."""
    for number in range(ORDERS):
        await client.put(f"orders/{number}", b'{"item": "tea"}')

    async def ask() -> bool:
        found = [output / "orders.json" for output in outputs.values()]
        sizes = [len(json.loads(path.read_text())) for path in found if path.exists()]
        return max(sizes, default=0) == ORDERS

    await until(ask, "all orders are exported")

    async def is_completed() -> bool:
        rows = {row["handler"]: row for row in await client.request("hooks.metrics")}
        return bool(rows["export_orders"]["completed"] >= 1)

    await until(is_completed)


async def night_exported(client: TrioClient, outputs: dict[str, Path]) -> None:
    """Check that a job without data fails with one notification, and that one with data
    succeeds."""

    async def has(file: str) -> list[str]:
        found = [output / file for output in outputs.values()]
        texts = [path.read_text() for path in found if path.exists()]
        # otherwise it is still being written
        return [text for text in texts if text.endswith("\n")]

    assert (await client.schedules.info("nightly-export"))["files"] == sorted(outputs)
    await client.queue("exports").define(backoff=["100ms"])
    await client.schedules.run("nightly-export")
    (mail,) = await until(lambda: has("mails"), "the failure is reported")
    assert json.loads(mail)["data"]["attempt"] == 5
    for output in outputs.values():
        (output / "data").write_text("rows\n")
    await client.schedules.run("nightly-export")
    assert await until(lambda: has("export"), "there is an export") == ["rows\n"]


async def everything_audited(client: TrioClient, outputs: dict[str, Path]) -> None:
    """Check that each node's file has every event since its handler started, once and in order."""
    newest = await client.put("last", b"")

    async def ask() -> bool:
        return all(audited(output)[-1:] >= [newest] for output in outputs.values())

    await until(ask, "the last write is audited everywhere")
    for output in outputs.values():
        revisions = audited(output)
        assert revisions == list(range(revisions[0], revisions[-1] + 1))


def audited(output: Path) -> list[int]:
    return [json.loads(line)["revision"] for line in complete_lines(output / "audit.jsonl")]


async def on_every_node(outputs: dict[str, Path], file: str, text: str, is_present: bool) -> None:
    """Wait until a rendered file on every node contains `text`, or no longer does."""
    files = [output.parent / f"hooks.d-{name}" / file for name, output in outputs.items()]

    async def ask() -> bool:
        return all((path.exists() and text in path.read_text()) == is_present for path in files)

    await until(ask, f"{file} {'has' if is_present else 'has no'} {text!r} on every node")
