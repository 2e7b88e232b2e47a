"""Hooks on keys, in a simulated cluster."""

from typing import Any

import pytest
import trio

from cluster.features.handlers import key_rounds
from cluster.features.support.diagnosis import stall_findings
from hooks.replicated import key_feeds
from simulation.testing import Cluster, SimulatedCluster
from tests.hooks.workers.teams import Teams, Worker, simulated
from tremula import Change, Effect, HookContext, effects, hook
from tremula.errors import Rejected
from tremula.events.key_changes import KEY_CHANGED, KeyChange
from tremula.limits.events import EFFECT_HOPS_MAX
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import DONE, Failed, Outcome, Succeeded
from tremula.runtime.runner.protocol import AttemptRequest

NAME = "shop.mirror"
MIRROR = {"name": NAME, "keys": "shop/", "partitions": 2}
GRANTS = ("handlers.manage:shop.*", "keys.read:shop/")


class Mirror:
    """A copy of the keys, which fails for the value "bad" and while it is down."""

    def __init__(self, teams: Teams) -> None:
        self.values: dict[str, bytes] = {}
        self.seen: list[tuple[str, str, bytes | None, bytes | None]] = []
        self.is_down = False
        self._teams = teams
        self._token = ""

    async def start(self, **options: Any) -> Worker:
        self._token = self._token or await self._teams.token("shop", *GRANTS)
        worker = await self._teams.start(self._token, {**MIRROR, **options}, handle=self._handle)
        assert not worker.refusals
        return worker

    async def _handle(self, request: AttemptRequest, delivery: Delivery) -> Outcome:
        key, change = delivery.order_key, KeyChange.of(delivery.event.data)
        if self.is_down or change.value == b"bad":
            return Failed("no")
        if change.value == b"refused":
            return Succeeded((effects.put("vault/a", b""),))
        self.seen.append((key, change.reason, change.old_value, change.value))
        self.values.pop(key, None)
        if change.value is not None:
            self.values[key] = change.value
        return DONE

    async def has(self, values: dict[str, bytes]) -> None:
        await self._teams.eventually(lambda: self.values == values, within_s=120)

    async def progress(self) -> dict[str, Any]:
        (found,) = (await self._teams.admin.hooks.info(NAME))["key_progress"]
        return dict(found)

    def check_chains(self) -> None:
        """Each change starts from the value that the mirror had."""
        last: dict[str, bytes | None] = {}
        for key, _, old, new in self.seen:
            assert old == last.get(key), key
            last[key] = new


async def fill(teams: Teams, count: int, value: bytes = b"1") -> dict[str, bytes]:
    values = {f"shop/{number:04}": value for number in range(count)}
    await teams.admin.batch([effects.put(key, value) for key in values])
    return values


@pytest.mark.slow
@simulated()
async def test_existing_keys_come_first_and_then_every_kind_of_change(teams: Teams) -> None:
    """The worker can read only its prefix, and a batch keeps its consecutive revisions."""
    admin, mirror = teams.admin, Mirror(teams)
    await admin.put("shop/a", b"0")
    await admin.put("shop/a", b"1")
    await admin.put("shop0", b"outside")
    token = await teams.token("other", *GRANTS)
    assert (await teams.start(token, {**MIRROR, "keys": "sho"})).reasons == {NAME: "forbidden"}
    await mirror.start()
    await mirror.has({"shop/a": b"1"})
    written = await admin.batch([effects.put("shop/a", b"2"), effects.put("shop/a", b"3")])
    assert len(written) == 2
    with pytest.raises(Rejected):
        await admin.batch([effects.put("shop/a", b"x"), effects.delete("k", expected_revision=1)])
    await admin.delete("shop/a")
    await admin.put("shop/a", b"4", ttl="1s")
    await teams.cluster.sleep(2)
    lease = await admin.request("lease.grant", [60_000])
    await admin.put("shop/a", b"5", lease=lease)
    await admin.request("lease.revoke", [lease])
    assert await teams.outcome(await admin.put("shop/a", b"6"), NAME) == "done"
    assert [each[1:] for each in mirror.seen] == [
        ("existing", None, b"1"), ("written", b"1", b"2"), ("written", b"2", b"3"),
        ("deleted", b"3", None), ("written", None, b"4"), ("expired", b"4", None),
        ("written", None, b"5"), ("deleted", b"5", None), ("written", None, b"6"),
    ]  # fmt: skip
    assert (await teams.outcome(await admin.put("shop0", b""), NAME)).startswith("no_match")


@pytest.fixture
def small_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_rounds, "KEY_ROUND_KEYS_MAX", 10)


@pytest.mark.slow
@pytest.mark.usefixtures("small_rounds")
@simulated()
async def test_a_pass_shows_its_progress_resumes_and_can_be_repeated(teams: Teams) -> None:
    """Changes ahead of it arrive at once and only once, and a new name continues it."""
    admin, mirror = teams.admin, Mirror(teams)
    values = await fill(teams, 100)
    worker = await mirror.start()
    await teams.eventually(lambda: len(mirror.values) >= 20)
    await teams.drain(worker)
    progress = await mirror.progress()
    assert progress["is_listing"]
    assert progress["listed"] + progress["remaining"] == 100
    values["shop/0098"] = values["shop/0000"] = b"2"
    await admin.put("shop/0000", b"2")
    revision = await admin.put("shop/0098", b"2")
    await admin.delete("shop/0099")
    del values["shop/0099"]
    (row,) = (await admin.hooks.explain(revision))["handlers"]
    assert "pass 1 has listed" in row["because"]
    teams.cluster.crash(*teams.cluster.names)
    teams.cluster.restart(*teams.cluster.names)
    await teams.cluster.wait_leader()
    await mirror.start(name="shop.copy", renamed_from=NAME)
    await mirror.has(values)
    assert len(mirror.seen) == 101
    mirror.check_chains()
    mirror.values.clear()
    await admin.hooks.resync("shop.copy")
    await mirror.has(values)


@pytest.mark.slow
@simulated()
async def test_a_bad_value_holds_only_its_key_until_a_newer_one_exists(teams: Teams) -> None:
    """Far more events pass it than a partition can complete above a blocked one."""
    admin, mirror = teams.admin, Mirror(teams)
    await mirror.start(partitions=1)
    await admin.put("shop/x", b"1")
    revision = await admin.put("shop/x", b"bad")
    await admin.put("shop/y", b"refused")
    await fill(teams, 600)
    values = await fill(teams, 600, b"2")
    await mirror.has({**values, "shop/x": b"1"})
    await teams.cluster.sleep(20)
    info = await admin.hooks.info(NAME)
    assert (info["problem"].partition(";")[0], info["dead_letters"]) == ("failing keys: 2", [])
    (counts,) = await admin.hooks.metrics(NAME)
    assert (counts["lag"], counts["dead_letters"]) == (2, 0)
    await teams.cluster.sleep(40)  # both keys fail again
    assert (await admin.hooks.metrics(NAME))[0]["completed"] == counts["completed"]
    assert (await admin.hooks.explain(revision))["handlers"][0]["stage"] == "retrying"
    await admin.batch([effects.put("shop/x", value) for value in (b"bad", b"2", b"3")])
    await admin.delete("shop/y")
    assert await teams.outcome(revision, NAME) == "done"
    await mirror.has({**values, "shop/x": b"3"})
    mirror.check_chains()
    await teams.cluster.sleep(6)
    assert (await mirror.progress())["failing"] == 0


@pytest.mark.slow
@simulated()
async def test_a_chosen_delay_is_kept_and_the_team_sees_the_wait(teams: Teams) -> None:
    """The cluster's own backoff would retry within a second."""
    calls: list[float] = []

    async def handle(*_: object) -> Outcome:
        calls.append(trio.current_time())
        return Failed("later", retry_in_ms=40_000) if len(calls) == 1 else DONE

    token = await teams.token("shop", *GRANTS)
    await teams.start(token, MIRROR, handle=handle)
    team, revision = await teams.connect(token), await teams.admin.put("shop/x", b"1")
    assert not list(stall_findings(await team.hooks.list()))
    await teams.cluster.sleep(35)
    (finding,) = stall_findings(await team.hooks.list())
    assert finding.detail.startswith(f"{NAME}: its oldest event has waited for 3")
    assert await teams.outcome(revision, NAME) == "done"
    assert calls[1] - calls[0] > 39


@pytest.mark.slow
@simulated()
async def test_an_outage_loses_nothing_and_spares_the_log(teams: Teams) -> None:
    """Each key then gets one change, from the value that was handled last."""
    mirror = Mirror(teams)
    await mirror.start()
    await mirror.has(await fill(teams, 100))
    mirror.is_down = True
    await fill(teams, 100, b"2")
    values = await fill(teams, 100, b"3")
    await teams.cluster.sleep(40)
    await teams.admin.delete(values.popitem()[0])
    assert len(teams.cluster.events(KEY_CHANGED)) < 1000
    mirror.is_down = False
    await mirror.has(values)
    assert len(mirror.seen) == 200
    mirror.check_chains()


@pytest.mark.slow
@simulated()
async def test_changes_that_retention_removes_are_sent_again(teams: Teams) -> None:
    """That includes a delete, which no pass over the keys could find."""
    admin, mirror = teams.admin, Mirror(teams)
    worker = await mirror.start()
    await mirror.has(await fill(teams, 3))
    await teams.drain(worker)
    values = await fill(teams, 3, b"2")
    revision = await admin.delete(values.popitem()[0])
    await admin.request("retention.cap", [1])
    for _ in range(5):
        await admin.publish("filler", b"")
        await teams.cluster.sleep(0.5)
    with pytest.raises(Rejected, match="gone"):
        await admin.hooks.explain(revision + 1)
    await admin.request("retention.cap", [None])
    await mirror.start()
    await mirror.has(values)
    mirror.check_chains()


@pytest.mark.slow
@simulated()
async def test_erasure_and_capture_rules_cover_previous_values(teams: Teams) -> None:
    """The hook still ends with the current values, which it reads from the store."""
    admin, mirror = teams.admin, Mirror(teams)
    await admin.request("capture.set", ["shop/hidden", "none"])
    await mirror.start()
    await admin.put("shop/held", b"S3CR3T")
    await admin.put("shop/held", b"bad")
    await admin.put("shop/a", b"S3CR3T")
    await admin.put("shop/a", b"1")
    await admin.put("shop/hidden", b"S3CR3T")
    await mirror.has({"shop/held": b"S3CR3T", "shop/a": b"1", "shop/hidden": b"S3CR3T"})
    await teams.cluster.sleep(1)
    for key in ("shop/a", "shop/held"):
        await admin.request("erasure.start", [key])
    await teams.cluster.sleep(20)
    connection = teams.cluster._run._connection()
    feed = key_feeds.find(connection, f"hook.{NAME}")
    assert feed is not None
    assert "S3CR3T" not in str(key_feeds.find_held(connection, feed.group_id, "shop/held"))
    blobs = connection.execute("SELECT * FROM event_batches").fetchall()
    assert "S3CR3T" not in str(blobs)
    await admin.put("shop/held", b"2")
    await mirror.has({"shop/held": b"2", "shop/a": b"1", "shop/hidden": b"S3CR3T"})


@simulated()
async def test_a_forgotten_hook_costs_nothing_and_others_see_no_values(teams: Teams) -> None:
    """A subscriber without the grant for a key gets its events redacted."""
    admin, mirror = teams.admin, Mirror(teams)
    await admin.put("shop/a", b"S3CR3T")
    await teams.drain(await mirror.start())
    await admin.put("shop/a", b"S3CR3T too")
    reader = await teams.connect(await teams.token("reader", "topics.read:hooks.group.>"))
    async with reader.subscribe(KEY_CHANGED, start="earliest") as events:
        assert "S3CR3T" not in str(await anext(aiter(events)))
    await admin.hooks.forget(NAME, force=True)
    count = len(teams.cluster.events(KEY_CHANGED))
    await admin.put("shop/a", b"")
    await teams.cluster.sleep(1)
    assert len(teams.cluster.events(KEY_CHANGED)) == count
    assert not teams.cluster._run._connection().execute("SELECT * FROM key_feeds").get


@hook(keys="numbers/", batch_max=4)
async def total(context: HookContext, changes: list[Change[int]]) -> Effect:
    return effects.increment("total", sum((each.new or 0) - (each.old or 0) for each in changes))


@hook(keys="numbers/", scope="node", loop="trio")
async def everywhere(context: HookContext, change: Change[int]) -> None:
    await trio.lowlevel.checkpoint()


@pytest.mark.slow
def test_a_total_of_the_differences_is_exact_on_nodes() -> None:
    """It stays exact through values that do not fit, and through crashes."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for number in range(60):
                await client.put(f"numbers/{number % 7}", "bad" if number % 5 == 0 else number)
                if number == 30:
                    cluster.crash(cluster.leader)
            await client.delete("numbers/6")
            await cluster.settle()
            entry = await client.get("total")
            assert entry is not None
            assert int(entry.value) == 54 + 56 + 57 + 58 + 59 + 53
            assert {each.node for each in cluster.attempts("everywhere")} == {*cluster.names}

    SimulatedCluster(1).run(scenario, hooks=[total, everywhere])


@hook(keys="loop/")
async def again(context: HookContext, change: Change[int]) -> Effect:
    return effects.put(change.key, (await context.store.get(change.key, int) or 0) + 1)


@pytest.mark.slow
def test_a_loop_stays_stopped_although_its_key_is_retried() -> None:
    """A retry does not reset the hop count."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.put("loop/a", 0)
            await cluster.eventually(lambda: len(cluster.attempts("again")) > EFFECT_HOPS_MAX + 3)
        assert len(cluster.events("hooks.kv.write_committed")) <= 1 + EFFECT_HOPS_MAX
        assert 'key "loop/a"' in cluster.events("hooks.hook.failed")[-1].data[5]

    SimulatedCluster(1).run(scenario, hooks=[again], nodes=1)


@pytest.mark.slow
def test_a_conflict_before_a_failure_loses_no_change() -> None:
    """The failed event runs again and succeeds, so the one that it had dropped is needed."""
    failing = {2}

    @hook(keys="numbers/")
    async def add_up(context: HookContext, change: Change[int]) -> None:
        if change.new in failing:
            failing.clear()
            raise ConnectionError
        stored = await context.store.get("sum", int) or 0
        context.store.put("sum", stored + (change.new or 0) - (change.old or 0))

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.batch([effects.put("numbers/a", value) for value in (1, 2, 3)])
            while sum(not each.is_running for each in cluster.attempts("add_up")) < 2:
                await cluster.sleep(0.001)
            await client.increment("sum", 100)
            await cluster.settle()
            assert getattr(await client.get("sum"), "value", None) == b"103"

    SimulatedCluster(1).run(scenario, hooks=[add_up], nodes=1)


@hook("t", retry_for="40s")
async def patient(context: HookContext) -> None:
    raise ConnectionError


@pytest.mark.slow
def test_retry_for_replaces_the_number_of_attempts() -> None:
    """The event becomes a dead letter only after that time."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.publish("t", b"")
        await cluster.sleep(39)
        assert not cluster.dead_letters("patient")
        await cluster.eventually(lambda: cluster.dead_letters("patient"))

    SimulatedCluster(1).run(scenario, hooks=[patient], nodes=1)


@pytest.mark.slow
def test_retry_for_continues_when_the_partition_moves() -> None:
    """Here it moves to the next process of its node, after a crash."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.publish("t", b"")
        await cluster.sleep(10)
        cluster.crash("a")
        cluster.restart("a")
        await cluster.sleep(9)
        assert not cluster.dead_letters("brief")
        await cluster.eventually(lambda: cluster.dead_letters("brief"), within_s=10)

    @hook("t", retry_for="20s", backoff="1s")
    async def brief(context: HookContext) -> None:
        raise ConnectionError

    SimulatedCluster(1).run(scenario, hooks=[brief], nodes=1)
