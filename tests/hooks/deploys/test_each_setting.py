"""Change each setting of a handler forwards and back while events wait, on real processes."""

import json
import signal
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.tables import keys_of
from tests.harness.growing_files import complete_lines
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tests.hooks.deploys.changes import CHANGES, NEW_TOPIC, OLD_TOPIC, SHARED, STUCK_KEY, Call
from tremula.client import TrioClient
from tremula.errors import Rejected

PLACES = ("a", "b")
KEYS = (STUCK_KEY, "k1", "k2", "k3")
APPLICATION = "from tests.hooks.deploys import changes\nglobals().update(changes.handlers{!r})\n"
LONG_LEASE = "[limits.hooks]\nmember_ttl = '1m'\n"  # a busy machine must not cause repeats
NODE = """
[node.labels]
at = "{place}"

[hooks]
directory = "{directory}"
"""
each_way = pytest.mark.parametrize(
    "ways", [("reload", "restart"), pytest.param(("restart", "reload"), marks=pytest.mark.full)]
)


class Application:
    """Writes the versions of an application, publishes its events, and checks its calls."""

    def __init__(self, folder: Path, names: Iterable[str]) -> None:
        self.folder = folder
        self.names = list(names)
        self._published: list[tuple[str, int]] = []
        (folder / "calls").touch()

    def write(self, place: str, is_new: bool) -> Path:
        directory = self.folder / f"code-{place}"
        directory.mkdir(exist_ok=True)
        arguments = (str(self.folder), place, is_new, self.names)
        (directory / ".next").write_text(APPLICATION.format(arguments))
        (directory / ".next").rename(directory / "application.py")
        return directory

    async def until_active(self, client: TrioClient, is_new: bool) -> None:
        """Wait until each handler has its group, and the policy of this version."""
        for name in self.names:
            wanted = {"name": name, **CHANGES[name].options(is_new)}
            is_active: Callable[[], object] = partial(_is_active, client, wanted)
            await until(is_active, f"{name} is deployed")

    async def publish(self, client: TrioClient) -> None:
        for key in KEYS:
            self._published.append((key, await client.publish(SHARED, b"", key=key)))
        for topic in (OLD_TOPIC, NEW_TOPIC):
            await client.publish(topic, b"", key=STUCK_KEY)

    @asynccontextmanager
    async def backlog(self, client: TrioClient, is_new: bool) -> AsyncIterator[None]:
        """Keep one key's events waiting during a deploy, so that the partitions drift apart."""
        (self.folder / STUCK_KEY).touch()
        await self.publish(client)
        yield
        await self.until_active(client, is_new)
        replaced = await client.hooks.info("name" if is_new else "name-2")
        assert replaced["state"] == "removed"
        assert replaced["renamed_to"] == ("name-2" if is_new else "name")
        own = await client.publish(NEW_TOPIC if is_new else OLD_TOPIC, b"", key=KEYS[-1])
        await self.publish(client)
        (self.folder / STUCK_KEY).unlink()
        await until(lambda: not self._unfinished(is_new), lambda: str(self._unfinished(is_new)))
        for name, calls in self._calls().items():
            self._check(name, calls)
            if CHANGES[name].options(is_new)["pattern"] != SHARED:
                assert own in [call.revision for call in calls], f"{name} missed its own topic"

    def _calls(self) -> dict[str, list[Call]]:
        found: dict[str, list[Call]] = {name: [] for name in self.names}
        for line in complete_lines(self.folder / "calls"):
            call = Call(*json.loads(line))
            found[call.change].append(call)
        return found

    def _unfinished(self, is_new: bool) -> list[str]:
        newest = set(dict(self._published).values())
        return [
            name
            for name, calls in self._calls().items()
            if sum(call.revision in newest and call.is_new == is_new for call in calls)
            < len(newest) * (len(PLACES) if _is_per_node(name, is_new) else 1)
        ]

    def _check(self, name: str, calls: list[Call]) -> None:
        change = CHANGES[name]
        sequences = defaultdict(list)
        for call in calls:
            options = change.options(call.is_new)
            assert call.topic != (OLD_TOPIC if call.is_new else NEW_TOPIC), call
            assert call.batch <= options.get("batch_max", 1), call
            assert call.place == options.get("selector", {"at": call.place})["at"], call
            for place in [call.place] if _is_per_node(name, call.is_new) else PLACES:
                sequences[f"{call.key} for {place}"].append(call.revision)
            if options.get("order_by") == "handler" and not change.uses("execution_mode"):
                sequences["all keys"].append(call.revision)
        for what, revisions in sequences.items():
            assert revisions == sorted(set(revisions)), f"{name}: {what}"
        if not change.uses("debounce", "throttle"):
            handled = {(call.key, call.revision) for call in calls}
            assert handled >= set(self._published), name


async def _is_active(client: TrioClient, wanted: dict[str, str]) -> bool:
    try:
        info = await client.hooks.info(wanted["name"])
    except Rejected:
        return False
    keys = wanted.keys() & {"pattern", "filter", "partitions", "order_by", "scope"}
    has_groups = len(info["groups"]) >= (len(PLACES) if wanted.get("scope") == "node" else 1)
    return (
        has_groups
        and not info["removed"]
        and all(info["definition"][key] == wanted[key] for key in keys)
    )


def _is_per_node(name: str, is_new: bool) -> bool:
    return CHANGES[name].options(is_new).get("scope") == "node"


def test_each_setting_has_a_change() -> None:
    """A new setting must be added to `CHANGES`. A function cannot change its type."""
    assert keys_of(HandlerDefinition).keys() - CHANGES.keys() == {
        "type",
        "keys",
        "on_reset",
    }  # see test_key_hooks


@pytest.mark.slow
@pytest.mark.costly
@each_way
async def test_deploy_and_rollback_on_nodes(tmp_path: Path, ways: tuple[str, str]) -> None:
    """Each event is handled once and in order, by code that has declared it."""
    application = Application(tmp_path, CHANGES)
    cluster = RealCluster(tmp_path)  # the third node only keeps the quorum
    for place in PLACES:
        directory = application.write(place, is_new=False)
        cluster.nodes[place].settings = LONG_LEASE + NODE.format(place=place, directory=directory)
    async with cluster, cluster.client() as client:
        await application.until_active(client, is_new=False)
        for is_new, way in zip((True, False), ways, strict=True):
            async with application.backlog(client, is_new):
                for place in PLACES:
                    await deploy(cluster, application, place, is_new, way)
                    await application.publish(client)
        await cluster.until_converged()


@pytest.mark.slow
@pytest.mark.costly
@each_way
async def test_deploy_and_rollback_in_workers(tmp_path: Path, ways: tuple[str, str]) -> None:
    """The same holds for all settings that apply to a worker."""
    names = [name for name, each in CHANGES.items() if not each.uses("scope", "execution_mode")]
    application = Application(tmp_path, names)

    async def start(place: str, is_new: bool) -> WorkerProcess:
        folder, endpoint = application.write(place, is_new), str(cluster.endpoint("a"))
        worker = stack.enter_context(WorkerProcess(endpoint, folder, *SUPERVISED, "application"))
        await trio.to_thread.run_sync(worker.wait_for, HOOKS_READY)
        return worker

    async with (
        RealCluster(tmp_path, ["a"], settings=LONG_LEASE) as cluster,
        cluster.client() as client,
    ):
        with ExitStack() as stack:
            workers = {place: await start(place, is_new=False) for place in PLACES}
            for is_new, way in zip((True, False), ways, strict=True):
                async with application.backlog(client, is_new):
                    for place, worker in workers.items():
                        if way == "restart":
                            workers[place] = await start(place, is_new)
                            await trio.to_thread.run_sync(worker.stop)
                        else:
                            application.write(place, is_new)
                            worker.process.send_signal(signal.SIGHUP)
                            await trio.to_thread.run_sync(worker.wait_for, "old code has finished")
                        await application.publish(client)


async def deploy(
    cluster: RealCluster, application: Application, place: str, is_new: bool, way: str
) -> None:
    if way == "restart":
        await cluster.stop(place)
        application.write(place, is_new)
        await cluster.start(place)
    else:
        application.write(place, is_new)
        cluster.nodes[place].send_signal(signal.SIGHUP)
        await cluster.until_logged(place, " reloaded ")
