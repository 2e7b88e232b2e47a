"""Generate operations on the application, and compare its results with a fresh computation.

Each seed uses only a few kinds of operation, because a resync or a report would hide the damage
that another kind has done.
"""

import json
import shutil
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any, Final

import pytest
import trio

from cluster.core.storage import recovery
from cluster.core.storage.datadir import DataDir
from cluster.features.handlers import key_rounds
from simulation.testing import Cluster, SimulatedCluster
from tests.simulation.derived.application import KINDS, TROUBLES, Application, Release
from tests.simulation.derived.workers import Worker
from tremula import Effect, effects
from tremula.client import TrioClient
from tremula.errors import Rejected
from tremula.events.key_changes import KEY_CHANGED

KEYS: Final = [f"accounts/{branch}/{number}" for branch in "ab" for number in range(4)]
HARMLESS: Final = (
    "write_bad_value", "trouble_key", "trouble_reset", "outage", "conflict", "cap", "resync",
    "pause", "disable", "move", "remove_group", "forget", "change_keys", "change_shape", "rename",
    "roll_back", "forget_old_name", "crash_worker", "crash_node",
)  # fmt: skip
REPORTED: Final = ("change_filter", "change_class", "capture", "erase", "restore")
UNKNOWN: Final = "unknown `old`"
ROUNDS: Final = 2
STEPS: Final = 10  # in each round
WAIT_S: Final = 60  # twice the longest backoff


def run(seed: int, *operations: str) -> None:
    """Run one seed, with these methods of `Model` or with random ones."""
    random = Random(seed)
    simulated = SimulatedCluster(seed)
    if not operations:
        reported = random.sample(REPORTED, random.choice([0, 0, 1, 2]))
        operations = (*random.sample(HARMLESS, random.randint(3, 8)), *reported)
    nodes = 1 if "restore" in operations else random.choice([1, 1, 1, 1, 1, 3])

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await Model(cluster, client, random, operations).play()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(key_rounds, "KEY_ROUND_KEYS_MAX", random.choice([2, 3]))
        try:
            simulated.run(scenario, nodes=nodes, loop="trio")
        except Exception:
            print(operations, *simulated.story(), sep="\n")
            raise


class Model:
    """The application's writer and operator."""

    def __init__(
        self, cluster: Cluster, client: TrioClient, random: Random, operations: tuple[str, ...]
    ) -> None:
        self._cluster = cluster
        self._client = client
        self._random = random
        self._operations = operations
        # A new hook does not know that a restore has lost revisions.
        starts_anew = "forget" in operations
        self._application = Application(Random(random.random()), keeps_revisions=not starts_anew)
        excluded = random.choice([None, None, KEYS[1]])
        self._release = Release(batch_max=random.choice([1, 1, 3]), excluded=excluded)
        self._previous = self._release  # the target of a rollback
        self._workers: list[Worker] = []
        self._numbers = count(2)
        self._owners: dict[str, str] = {}  # the last key that had each email
        self._causes: set[str] = set()  # of reports, since the last check

    async def play(self) -> None:
        await self._client.batch([self._put(key) for key in KEYS])
        await self._deploy(self._release)
        for _ in range(ROUNDS):
            for operation in self._random.choices(self._operations, k=STEPS):
                self._cluster._run.record("test", operation)
                await getattr(self, operation)()
                await self._write()
            await self._heal()
            for kind in KINDS:
                await self._check_result(kind)
            self._causes.clear()
        if "trouble_key" in self._operations:
            await self._check_isolation()

    # Checks

    async def _check_result(self, kind: str) -> None:
        """It is exact, or is reported for a real cause, and then one resync repairs it."""
        hooks, name = self._client.hooks, self._release.name_of(kind)

        async def unreported_problem() -> str | None:
            return None if await self._report(kind) else await self._problem(kind)

        await self._wait_without(unreported_problem)
        if report := await self._report(kind):
            causes = self._causes - {UNKNOWN} if kind == "mirror" else self._causes
            assert any(each in report for each in causes), f"{name}: a false report: {report}"
            if await self._problem(kind):
                await hooks.resync(name)
                await self._client.batch([self._put(self._random.choice(KEYS))])
            else:
                assert await hooks.dismiss(name)
            await self._wait_without(lambda: self._problem(kind))
        assert not await hooks.dismiss(name), f"{name} is reported again"

    async def _check_isolation(self) -> None:
        """A key in trouble delays no other key of a pass, and its retries add no events."""
        keys = [each for each in KEYS if each.startswith(self._release.keys)]
        waiting, failing, *others = (each for each in keys if each != self._release.excluded)
        troubles = self._application.troubles
        troubles[waiting] = self._random.choice(["snoozes", "retries"])
        troubles[failing] = self._random.choice(["fails", "is refused", "hangs"])
        await self._client.batch([*map(self._put, keys)])
        await self._client.hooks.resync(self._release.name_of("mirror"))
        expected: Any = self._release.compute("mirror", await self._accounts())

        async def delayed_keys() -> str | None:
            mirrored = self._application.mirrored
            is_delayed = any(mirrored.get(each) != expected.get(each) for each in others)
            is_listing = (await self._progress("mirror"))["is_listing"]
            return f"{troubles} hold other keys" if is_delayed or is_listing else None

        await self._wait_without(delayed_keys)
        await trio.sleep(2)
        events = self._cluster.events(KEY_CHANGED)
        await trio.sleep(3)
        assert self._cluster.events(KEY_CHANGED) == events, "retries fill the log"
        troubles.clear()
        for kind in KINDS:
            await self._check_result(kind)

    async def _problem(self, kind: str) -> str | None:
        """Return why a hook is not both idle and exact."""
        client, name = self._client, self._release.name_of(kind)
        progress = await self._progress(kind)
        (metrics,) = await client.hooks.metrics(name)
        if not progress or progress["is_listing"] or progress["failing"] or metrics["lag"]:
            failing = (await client.hooks.info(name))["failing_keys"]
            return f"{name} is stuck: {progress}, lag {metrics['lag']}, {failing}"
        derived: object = self._application.mirrored
        if kind == "total":
            derived = await client.get("total", int)
        elif kind == "index":
            entries = (await client.range(prefix="index/")).entries
            derived = {each.key: (each.value or b"").decode() for each in entries}
        expected = self._release.compute(kind, await self._accounts())
        return None if derived == expected else f"{name} is wrong: {derived}, not {expected}"

    async def _wait_without(self, find_problem: Callable[[], Awaitable[str | None]]) -> None:
        began_s = self._cluster.now
        while problem := await find_problem():
            waited_s = self._cluster.now - began_s
            assert waited_s < WAIT_S, problem
            await trio.sleep(0.2 + waited_s / 4)

    async def _progress(self, kind: str) -> dict[str, Any]:
        info = await self._client.hooks.info(self._release.name_of(kind))
        return next(iter(info["key_progress"]), {})

    async def _report(self, kind: str) -> str | None:
        return (await self._progress(kind)).get("needs_resync")

    async def _accounts(self) -> dict[str, dict[str, Any]]:
        page = await self._client.range(prefix="accounts/")
        return {each.key: json.loads(each.value or b"") for each in page.entries}

    async def _heal(self) -> None:
        """End all troubles, and replace only the values that the hooks cannot handle."""
        client = self._client
        self._application.troubles.clear()
        await client.request("retention.cap", [None])
        await self._request("capture.delete", "accounts/a/")
        await trio.sleep(0.5)  # the last key expires
        for key, value in (await self._accounts()).items():
            if value["trouble"] or (self._release.has_plans and "plan" not in value):
                await client.batch([self._random.choice([self._put(key), effects.delete(key)])])
        for erasure in await client.erasures.list():
            await client.erasures.wait(erasure["id"])
        for name in map(self._release.name_of, KINDS):
            await client.hooks.enable(name)
            await self._request("group.resume", f"hook.{name}")
        await self._cluster.eventually(self._are_workers_active, WAIT_S, "the workers are back")

    # Writes

    def _put(self, key: str, ttl: str | None = None, **fields: object) -> Effect:
        number = next(self._numbers)
        value = {"balance": number**3, "email": f"e{number}", "trouble": None, **fields}
        self._owners[str(value["email"])] = key
        plan = {"plan": "free"} if self._release.has_plans else {}
        return effects.put(key, json.dumps(value | plan), ttl=ttl)

    async def _write(self) -> None:
        random = self._random
        for _ in range(random.randrange(3)):
            keys = random.choices(random.sample(KEYS, 2), k=random.choice([1, 1, 4]))
            used = {each["email"] for each in (await self._accounts()).values()}
            # An email moves only to a later key, or two keys could wait for each other.
            free = [e for e, owner in self._owners.items() if owner < keys[0] and e not in used]
            changes = [self._change(key) for key in keys]
            if free and random.random() < 0.3:
                changes[0] = self._put(keys[0], email=free[-1])
            await self._client.batch(changes)
            await trio.sleep(random.choice([0, 0, 0.02, 0.3, 1]) * random.random())

    def _change(self, key: str) -> Effect:
        if self._random.random() < 0.25:
            return effects.delete(key)
        return self._put(key, ttl=self._random.choice([None, None, None, "200ms"]))

    async def write_bad_value(self) -> None:
        key = self._random.choice(KEYS)
        trouble = self._random.choice(["fails", "is refused", ["does not fit"]])
        following = [self._change(key) for _ in range(self._random.randrange(3))]
        await self._client.batch([self._put(key, trouble=trouble), *following])

    async def conflict(self) -> None:
        for key in self._random.choices(KEYS, k=4):
            await self._client.batch([self._change(key), effects.increment("contended")])

    # Failures

    def _toggle_trouble(self, *keys: str | None) -> None:
        troubles, trouble = self._application.troubles, self._random.choice(TROUBLES)
        for key in keys:
            if not troubles.pop(key, None):
                troubles[key] = trouble

    async def trouble_key(self) -> None:
        key = self._random.choice(KEYS[::3])
        self._toggle_trouble(key)
        await self._client.batch([self._change(key)])

    async def trouble_reset(self) -> None:
        self._toggle_trouble(None)
        await self.resync()

    async def outage(self) -> None:
        self._toggle_trouble(None, *KEYS)

    async def crash_worker(self) -> None:
        worker = self._random.choice(self._workers)
        self._random.choice([worker.disconnect, worker.leave_node])()

    async def crash_node(self) -> None:
        node = self._random.choice(self._cluster.names)
        self._random.choice([self._cluster.crash, self._cluster.power_loss])(node)
        self._cluster.restart(node)
        await self._cluster.wait_leader()
        await self._client.get("total", timeout="1m")

    # Operators

    def _any_name(self) -> str:
        return self._release.name_of(self._random.choice(KINDS))

    async def _request(self, request: str, *arguments: object) -> None:
        """Send a request that the cluster may refuse in its current state."""
        with suppress(Rejected):
            await self._client.request(request, [*arguments])
            self._cluster._run.record("test", f"{request} {arguments}")

    async def resync(self) -> None:
        for _ in range(self._random.randint(1, 3)):
            await self._request("hook.resync", self._any_name(), True)

    async def pause(self) -> None:
        request = self._random.choice(["group.pause", "group.resume"])
        await self._request(request, f"hook.{self._any_name()}")

    async def disable(self) -> None:
        request = self._random.choice(["hook.disable", "hook.enable"])
        await self._request(request, self._any_name(), None)

    async def move(self) -> None:
        name, start = self._any_name(), self._random.choice(["earliest", "latest"])
        await self._request("group.seek", f"hook.{name}", start)
        await self._request("hook.enable", name, start)
        for event in self._cluster.events(KEY_CHANGED)[-3:]:
            await self._request("group.skip", f"hook.{name}", event.revision)

    async def remove_group(self) -> None:
        with pytest.raises(Rejected, match="belongs to a handler"):
            await self._client.request("group.remove", [f"hook.{self._any_name()}"])

    async def forget(self) -> None:
        await self._stop(self._workers)
        await self._write()
        await self._request("hook.forget", self._any_name())
        await self._deploy(self._release)

    async def cap(self) -> None:
        await self._client.request("retention.cap", [self._random.choice([1, 1, None])])
        await trio.sleep(1)

    async def capture(self) -> None:
        self._causes.add(UNKNOWN)
        await self._client.request("capture.set", ["accounts/a/", "none"])

    async def erase(self) -> None:
        self._causes.add(UNKNOWN)
        await self._client.request("erasure.start", [self._random.choice(KEYS)])

    async def restore(self) -> None:
        """Recover the only node from a copy of its directory, which lacks the latest writes."""
        self._causes.add("restored")
        run = self._cluster._run
        (machine,) = run.machines.values()
        data, copy = run.site.folder / machine.name / "data", run.site.folder / "copy"
        shutil.copytree(data, copy, ignore=shutil.ignore_patterns("*-shm"))
        await self.conflict()
        await self._stop(self._workers)
        machine.crash()
        await machine.wait_exited()
        shutil.rmtree(data)
        address = run.site.addresses.current[machine.name]
        plan = recovery.RecoveryPlan(address, self._random.randbytes(16).hex(), machine.wall_ms())
        with closing(DataDir.open_copy(copy, machine.name)) as directory:
            recovery.recover(directory, plan)
        copy.rename(data)
        vars(run.observer)["watch"] = lambda machine: None  # it knows only one history of Raft
        machine.start()
        await self._cluster.wait_leader()
        resets = self._application.reset_attempts
        await self._deploy(self._release)
        await trio.sleep(1)
        assert self._application.reset_attempts == resets, "a restore has run on_reset"

    # Deploys

    def _are_workers_active(self) -> bool:
        return all(each.is_active for each in self._workers)

    async def _stop(self, workers: list[Worker]) -> None:
        await self._cluster.eventually(
            lambda: {each.stop() for each in workers} <= {True}, WAIT_S, "the workers stop"
        )

    async def _deploy(self, release: Release) -> None:
        if release.excluded != self._release.excluded:
            self._causes.add("filter")
        if release.has_plans and not self._release.has_plans:
            self._causes.add(UNKNOWN)
        self._cluster._run.record("test", str(release))
        self._previous, self._release = self._release, release
        former, module = self._workers, self._application.module(release)
        if self._random.random() < 0.3:
            await self._stop(former)
            await self._write()
        self._workers = [Worker(module) for _ in range(self._random.randint(1, 2))]
        for worker in self._workers:
            self._cluster.spawn(f"worker{next(self._numbers)}", worker.serve)
        await self._write()
        await self._stop(former)
        await self._cluster.eventually(self._are_workers_active, WAIT_S, "the deploy ends")

    async def _change_release(self, **changes: Any) -> None:
        await self._deploy(replace(self._release, version=next(self._numbers), **changes))

    async def change_keys(self) -> None:
        await self._change_release(keys="accounts/" + self._random.choice(["", "a/", "b/"]))

    async def change_filter(self) -> None:
        await self._change_release(excluded=self._random.choice([None, *KEYS[1:3]]))

    async def change_class(self) -> None:
        await self._change_release(has_plans=not self._release.has_plans)

    async def change_shape(self) -> None:
        choice = self._random.choice
        await self._change_release(partitions=choice([1, 2, 4]), batch_max=choice([1, 3]))

    async def rename(self) -> None:
        await self._change_release(renames=self._release.renames + 1)

    async def roll_back(self) -> None:
        if self._previous == self._release:
            await self.rename()
        await self._deploy(self._previous)

    async def forget_old_name(self) -> None:
        await self.rename()
        for kind in KINDS:
            await self._request("hook.forget", self._previous.name_of(kind))
        self._previous = self._release
