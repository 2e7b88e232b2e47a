"""What readers, receivers and other clusters see after a restore of real nodes."""

import json
import shutil
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import pytest
import trio

from cluster.features.forwarding.plan import CLOSED, POSITION_PREFIX
from tests.cluster.features.backup.commands import back_up, restore
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import RealCluster
from tests.harness.servers.receiver import Receiver, running_receiver
from tests.harness.waiting import TIMEOUT_S, until
from tremula.client import Group, TrioClient
from tremula.errors import HistoryChanged, Rejected

JSON = "application/json"
OUTSIDE = """
[hooks.webhooks]
open_networks = ["127.0.0.1/32"]

[[hooks.handlers]]
name = "tell"
type = "webhook"
pattern = "bills.*"
url = "{url}"

[[hooks.handlers]]
name = "forward"
type = "forward"
pattern = "bills.*"
target_cluster = "{target}"
"""
ONLY_IN_FILES = """
[backup]
directory = "{folder}/scheduled"

[[hooks.handlers]]
name = "render"
type = "file"
path = "{folder}/rendered"
renderer = "file_sd"
port = 1

[[hooks.handlers]]
name = "work"
queue = "nightly"
type = "shell"
command = ["/usr/bin/touch", "{folder}/worked"]

[[hooks.schedules]]
name = "tick"
when = "1s"
publish = "ticks.due"

[[hooks.veto]]
name = "ask"
keys = "guarded/"
url = "{url}"
"""


def messages(receiver: Receiver) -> set[tuple[str, str]]:
    """Return the id and the bill of each request."""
    return {
        (each.headers["webhook-id"], json.loads(each.body)["data"]) for each in receiver.received
    }


async def each_group(client: TrioClient, action: Callable[[Group], Awaitable[object]]) -> None:
    for name in ("hook.tell", "hook.forward"):
        await action(client.group(name))


async def have_joined(client: TrioClient) -> bool:
    return len(await client.groups()) == 2


async def payloads(client: TrioClient, pattern: str) -> list[bytes | None]:
    return [each.payload for each in (await client.read_events(1, pattern=pattern)).events]


async def try_to_send_by_hand(client: TrioClient, url: str, revision: int) -> None:
    """A paused cluster refuses tests and challenges, and a resend waits."""
    with pytest.raises(Rejected, match="cluster_paused"):
        await client.request("webhook.test", ["tell"])
    with pytest.raises(Rejected, match="cluster_paused"):
        await client.request("hooks.test", ["tell", 1, None, {"run": True}])
    other = {"url": url, "pattern": "none"}
    made = await client.request("webhook.create", [other, {"verify": True}])
    assert "backup resume" in made["problem"]
    await client.request("webhook.resend", ["tell", revision])


@pytest.mark.slow
async def test_outsiders_see_no_id_twice_and_nothing_while_paused(tmp_path: Path) -> None:
    """The same backup is restored twice with too small a margin, so revisions are used again."""
    far, file = RealCluster(tmp_path / "far", "f"), tmp_path / "backup"
    with running_receiver() as receiver:
        settings = OUTSIDE.format(url=receiver.url, target=far.endpoint("f"))
        cluster = RealCluster(tmp_path / "near", "a", settings=settings)
        async with far, cluster, far.client() as there, cluster.client() as client:

            async def send(bill: str) -> int:
                return await client.publish("bills.sent", f'"{bill}"', content_type=JSON)

            async def arrives(bill: str) -> None:
                async def check() -> bool:
                    is_forwarded = f'"{bill}"'.encode() in await payloads(there, "bills.*")
                    return is_forwarded and bill in {each for _, each in messages(receiver)}

                await until(check, f"bill {bill}")

            await until(partial(have_joined, client), "the groups of the handlers")
            await each_group(client, Group.pause)
            kept = await send("kept")
            await back_up(cluster, file)
            for bill in ("lost", "lost again"):
                await each_group(client, Group.resume)
                await send(bill)
                await arrives(bill)
                if bill == "lost again":
                    cluster.nodes["a"].settings += ONLY_IN_FILES.format(
                        folder=tmp_path, url=receiver.url
                    )
                paused = ["--paused"] if bill == "lost again" else []
                await restore(cluster, file, "--revision-margin", "1", *paused)

            requests = len(receiver.received)
            await each_group(client, Group.resume)
            await send("new")
            await client.submit("nightly", "work", b"")
            vetoed = await cluster.cli("kv", "put", "guarded/1", "v")
            assert "backup resume" in vetoed.stderr

            async def is_overdue() -> bool:
                rows = await client.hooks.list()
                now_ms = (await client.event(await client.put("clock", b""))).wall_ms  # type: ignore[union-attr]
                due = [each["due_ms"] + 1_000 < now_ms for each in await client.schedules.list()]
                return any(due) and all(row["members"] for row in rows if not row["queue"])

            await until(is_overdue, "members in all groups, and a missed slot")
            assert {row["state"] for row in await client.hooks.list()} == {"paused"}
            assert "--paused" in (await cluster.cli("status")).stderr
            assert "rehearse-restore" in (await cluster.cli("doctor")).stdout
            await try_to_send_by_hand(client, receiver.url, kept)
            touched = [tmp_path / name for name in ("rendered", "worked", "scheduled")]
            assert len(receiver.received) == requests
            assert b'"new"' not in await payloads(there, "bills.*")
            assert not any(map(Path.exists, touched))
            assert await payloads(client, "ticks.due") == []

            assert "resumed" in (await cluster.cli("backup", "resume")).stdout
            await arrives("new")

            async def all_ran() -> bool:
                return all(map(Path.exists, touched)) and bool(await payloads(client, "ticks.due"))

            await until(all_ran, "the file, the job, the backup and the schedule")
            assert await payloads(there, "bills.*") == [
                b'"kept"', b'"lost"', b'"lost again"', b'"new"',
            ]  # fmt: skip
            ids = {bill: name for name, bill in messages(receiver)}
            assert len(messages(receiver)) == len(set(ids.values())) == 4
            shown = await cluster.cli("event", "query", "--pattern", "bills.*", "--json")
            assert all(ids[bill] in shown.stdout for bill in ("kept", "new"))


@pytest.mark.slow
async def test_a_single_node_notices_an_old_copy_of_its_directory(tmp_path: Path) -> None:
    """A plain restart keeps the history. On the copy, a new event gets a new id."""
    with running_receiver() as receiver:
        settings = OUTSIDE.format(url=receiver.url, target="").rpartition("[[")[0]
        cluster, old = RealCluster(tmp_path, "a", settings=settings), tmp_path / "old"
        async with cluster, cluster.client() as client:
            node, revisions = cluster.nodes["a"], []
            await until(client.groups, "the group of the handler")
            for bill in ("lost", "new"):
                await cluster.stop("a")
                source, target = (node.data_dir, old) if bill == "lost" else (old, node.data_dir)
                shutil.copytree(source, target, dirs_exist_ok=True)
                await cluster.start("a")
                assert ("is a copy" in node.log()) == (bill == "new")
                revisions.append(await client.publish("bills.sent", f'"{bill}"', content_type=JSON))

                async def has_arrived() -> bool:
                    return len(messages(receiver)) == len(revisions)

                await until(has_arrived, f"bill {bill}")
            assert len({name for name, _ in messages(receiver)}) == 2
            assert revisions[1] > revisions[0] + 1_000_000


@pytest.mark.full
async def test_a_target_stays_closed_to_a_restored_cluster(tmp_path: Path) -> None:
    """A site that has taken over is not written to when the old site returns from a backup."""
    far, file = RealCluster(tmp_path / "far", "f"), tmp_path / "backup"
    with running_receiver() as receiver:
        settings = OUTSIDE.format(url=receiver.url, target=far.endpoint("f"))
        cluster = RealCluster(tmp_path / "near", "a", settings=settings)
        async with far, cluster, far.client() as there, cluster.client() as client:
            await until(partial(have_joined, client), "the groups of the handlers")
            await back_up(cluster, file)
            await there.put(f"{POSITION_PREFIX}{client.cluster_id}/forward", CLOSED)
            await restore(cluster, file)
            await client.publish("bills.sent", "1")

            async def is_refused() -> bool:
                return CLOSED in (await cluster.cli("hook", "history", "forward", "--json")).stdout

            await until(is_refused, "a refused attempt")
            assert await payloads(there, "bills.*") == []


def get(port: int, path: str, last_id: str | None = None) -> tuple[int, str]:
    with closing(HTTPConnection(HOST, port, timeout=TIMEOUT_S)) as connection:
        headers = {} if last_id is None else {"Last-Event-ID": last_id}
        connection.request("GET", f"/api/v1{path}", headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


@pytest.mark.slow
async def test_readers_of_the_lost_history_are_notified(tmp_path: Path) -> None:
    """Others read across the gap. A client also notices if revisions are used again."""
    (port,), file = free_port_numbers(1), tmp_path / "backup"
    cluster = RealCluster(tmp_path, "a", settings=f'[gateway]\nlisten = "{HOST}:{port}"\n')
    async with cluster, cluster.client() as client:
        kept = await client.put("k/kept", b"")
        await back_up(cluster, file)
        for options in (("--revision-margin", "1"), ()):
            with trio.fail_after(TIMEOUT_S):
                async with client.watch("k/", (await client.put("k/lost", b""))) as watch:
                    for _ in range(5):
                        lost = await client.put("k/lost", b"")
                    while (await anext(watch)).revision < lost:
                        pass
                    await restore(cluster, file, *options)
                    with pytest.raises(HistoryChanged) as raised:
                        await anext(watch)
            assert kept <= raised.value.restored_revision < raised.value.first_revision
        new = await client.put("k/new", b"")
        for start, expected in ((kept, [kept, new]), (raised.value.first_revision, [new])):
            async with client.watch("k/", start) as watch:
                assert [(await anext(watch)).revision for _ in expected] == expected
        with pytest.raises(HistoryChanged):
            await client.read_events(lost + 1)
        watched = await cluster.cli("kv", "watch", "k/", "--from", str(lost + 1))
        assert (watched.returncode, "history changed" in watched.stderr) == (1, True)

        for path, last_id, status in (
            (f"/events?after={lost}&wait=30", None, 410),
            (f"/events/stream?after={lost}", None, 410),
            ("/events/stream", str(lost), 200),
            ("/events/stream", f"0{lost}", 410),
        ):

            async def is_notified(
                path: str = path, last: str | None = last_id, code: int = status
            ) -> bool:
                try:
                    found, body = await trio.to_thread.run_sync(get, port, path, last)
                except ConnectionError:
                    return False
                return found == code and "history_changed" in body

            await until(is_notified, path)
