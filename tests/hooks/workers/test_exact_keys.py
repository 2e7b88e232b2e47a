"""What a hook on keys derives is exact, or is reported. The cluster is simulated."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import asdict, dataclass
from typing import Any

import pytest
import trio

from cluster.features.handlers import key_rounds
from tests.hooks.workers.teams import Teams, Worker, simulated
from tremula import Change, HookContext, Retry, Snooze, effects, hook
from tremula.errors import Rejected
from tremula.events.key_changes import READ_OLD, KeyChange
from tremula.runtime.api.change import read_flags
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded

GRANTS = ("handlers.manage:total", "keys.read:shop/", "keys.read:sum", "keys.write:sum")
REFUSED = 5_000


class Total:
    """A worker with a narrow token that adds up the values of its keys."""

    def __init__(self, teams: Teams) -> None:
        self.is_down = False
        self.deleted: list[str] = []
        self._teams = teams
        self._token = ""
        self._worker: Worker | None = None

    async def stop(self) -> None:
        if self._worker is not None:
            await self._teams.drain(self._worker)
        self._worker = None

    async def deploy(self, **options: Any) -> None:
        await self.stop()
        self._token = self._token or await self._teams.token("shop", *GRANTS)
        declared = {"name": "total", "keys": "shop/", "partitions": 2, "on_reset": True} | options
        self._worker = await self._teams.start(self._token, declared, handle=self._handle)
        assert not self._worker.refusals

    async def _handle(self, _: object, delivery: Delivery) -> Outcome:
        if self.is_down:
            return Failed("it is down")
        if delivery.is_reset:
            return Succeeded((effects.put("sum", 0),))
        change = KeyChange.of(delivery.event.data)
        new, old = int(change.value or 0), int(change.old_value or 0)
        self.deleted += [delivery.order_key] * change.is_removal
        target = "forbidden" if new == REFUSED else "sum"
        return Succeeded((effects.increment(target, new - old),), key_flags=READ_OLD)


async def info_once(teams: Teams, check: Callable[[Any], object]) -> Any:
    with trio.fail_after(20):
        while not check(info := await teams.admin.hooks.info("total")):
            await teams.cluster.sleep(0.2)
    return info


async def result(teams: Teams) -> tuple[int | None, str | None]:
    """Return the total and the reason for its report, once the hook has no lag."""
    info = await info_once(teams, lambda info: not info["lag"])
    return await teams.admin.get("sum", int), info["key_progress"][0]["needs_resync"]


async def put_all(teams: Teams, count: int, value: object, prefix: str = "shop/") -> None:
    await teams.admin.batch([effects.put(f"{prefix}{n:03}", value) for n in range(count)])


@pytest.fixture(autouse=True)
def small_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_rounds, "KEY_ROUND_KEYS_MAX", 10)


@simulated()
async def test_a_change_behind_refused_effects_does_not_count(teams: Teams) -> None:
    """It has run with an `old` that was never committed."""
    await Total(teams).deploy()
    await teams.admin.batch([effects.put("shop/a", value) for value in (100, REFUSED, 500)])
    assert await result(teams) == (500, None)


@pytest.mark.slow
@simulated()
async def test_a_resync_and_other_keys_rebuild_the_total(teams: Teams) -> None:
    """Writes continue during a failing reset, and the lag includes the whole pass."""
    admin, total = teams.admin, Total(teams)
    await put_all(teams, 30, 100, "shop/a/")
    await admin.put("shop/b", 7)
    await total.deploy(keys="shop/a/")
    assert await result(teams) == (3_000, None)
    total.is_down = True
    await admin.hooks.resync("total")
    await admin.batch([effects.put("shop/a/029", 101), effects.delete("shop/a/000")])
    info = await info_once(teams, lambda info: info["problem"])
    assert "on_reset" in info["problem"]
    assert info["lag"] >= 29
    total.is_down = False
    assert await result(teams) == (2_901, None)
    await total.deploy(keys="shop/")
    assert await result(teams) == (2_908, None)
    with pytest.raises(Rejected, match="hook resync total"):
        await admin.request("group.seek", ["hook.total", "earliest"])


@pytest.mark.slow
def test_without_on_reset_there_is_a_warning_or_a_report(caplog: pytest.LogCaptureFixture) -> None:
    """A failing delete outlasts a change of the prefix."""

    async def scenario(teams: Teams) -> None:
        admin, total = teams.admin, Total(teams)
        await put_all(teams, 2, 1)
        await total.deploy(on_reset=False)
        await result(teams)
        await admin.put("sum", 0)
        await admin.hooks.resync("total", force=True)
        assert "reads `old` but has no on_reset" in caplog.text
        assert await result(teams) == (2, None)
        total.is_down = True
        await admin.delete("shop/000")
        await info_once(teams, lambda info: info["failing_keys"])
        await total.deploy(on_reset=False, keys="shop/001")
        total.is_down = False
        assert "`keys` have changed" in str(await result(teams))
        assert total.deleted == ["shop/000"]
        assert [await admin.hooks.dismiss("total") for _ in range(2)] == [True, False]
        await admin.request("group.seek", ["hook.total", "latest"])
        assert "skipped or repeated" in (await admin.hooks.info("total"))["problem"]
        await admin.hooks.resync("total", force=True)
        assert "skipped or repeated" in (await admin.hooks.info("total"))["problem"]

    simulated()(scenario)()


@pytest.mark.slow
@pytest.mark.parametrize("keys", [1, 30])
def test_adding_on_reset_restarts_only_an_unfinished_pass(keys: int) -> None:
    """A single key is already listed at the deploy, but not yet handled."""

    async def scenario(teams: Teams) -> None:
        admin, total = teams.admin, Total(teams)
        await put_all(teams, keys, 1)
        for on_reset in (False, True, False):
            await total.deploy(on_reset=on_reset)
            assert await result(teams) == (keys, None)
        assert (await admin.hooks.info("total"))["key_progress"][0]["pass_number"] == 1
        await total.stop()
        await admin.hooks.resync("total", force=True)
        await info_once(teams, lambda info: info["key_progress"][0]["listed"])
        await total.deploy()
        assert await result(teams) == (keys, None)

    simulated()(scenario)()


@pytest.mark.slow
@simulated()
async def test_a_resync_names_the_member_that_it_waits_for(teams: Teams) -> None:
    """A short wait is no problem."""
    admin, gate = teams.admin, trio.Event()

    async def handle(*_: object) -> Outcome:
        await gate.wait()
        return Succeeded(())

    await put_all(teams, 1, 1)
    declared = {"name": "total", "keys": "shop/", "timeout": "1s"}
    worker = await teams.start(await teams.token("shop", *GRANTS), declared, handle=handle)
    await teams.cluster.sleep(15)
    assert len(worker.requests) == 1
    await admin.hooks.resync("total")
    assert (await admin.hooks.info("total"))["problem"] is None
    info = await info_once(teams, lambda info: info["problem"])
    assert f"for a running attempt on {info['workers'][0]}:" in info["problem"]
    gate.set()
    await info_once(teams, lambda info: not info["problem"] and not info["lag"])


@pytest.mark.slow
@simulated()
async def test_a_filter_sees_the_previous_value_at_a_delete(teams: Teams) -> None:
    """It gets a warning, and changing it is reported."""
    admin, total = teams.admin, Total(teams)
    await total.deploy(filter="json > 10")
    await admin.batch([effects.put(f"shop/{value}", value) for value in (1, 2, 20, 30)])
    await admin.batch([effects.delete("shop/1"), effects.delete("shop/20")])
    assert (await result(teams), total.deleted) == ((30, None), ["shop/20"])
    assert "stops matching" in (await admin.hooks.info("total"))["warnings"][0]
    await total.deploy(filter="json > 0")
    assert await result(teams) == (30, "its filter has changed")
    await admin.hooks.resync("total")
    assert await result(teams) == (32, None)


@pytest.mark.slow
@simulated()
async def test_retries_add_no_events_and_are_named(teams: Teams) -> None:
    """Only a reader of the keys sees them and their errors, and erasure removes those."""
    admin, total = teams.admin, Total(teams)
    await total.deploy()
    await result(teams)
    total.is_down = True
    await put_all(teams, 3, 1)
    await info_once(teams, lambda info: len(info["failing_keys"]) == 3)
    events = len(teams.cluster.events())
    info = await info_once(teams, lambda info: info["failing_keys"][0]["failures"] == 5)
    assert info["failing_keys"][0] == {"key": "shop/000", "failures": 5, "error": "it is down"}
    added = {each.topic for each in teams.cluster.events()[events:]}
    assert added <= {"hooks.audit.refused"}  # of the connection that created the first token
    observer = await teams.connect(await teams.token("observer", "observe", "keys.read:shop/001"))
    shown = (await observer.hooks.info("total"))["failing_keys"]
    assert [(each["key"], each["error"]) for each in shown[:2]] == [
        ("[redacted]", "[redacted]"),
        ("shop/001", "it is down"),
    ]
    await admin.request("erasure.start", ["shop/000"])
    await info_once(teams, lambda info: "erased" in info["failing_keys"][0]["error"])
    assert "'retry'" in repr(await admin.hooks.story("shop/001"))
    total.is_down = False
    assert await result(teams) == (3, None)
    assert "'done'" in repr(await admin.hooks.story("shop/001"))


@pytest.mark.slow
@simulated()
async def test_a_hook_does_not_use_the_quota_of_a_writer(teams: Teams) -> None:
    """Its own token has none."""
    await Total(teams).deploy()
    token = await teams.admin.tokens.create("writer", ["keys.write:shop/"], quota_bytes=25_000)
    writer = await teams.connect(token["token"])
    for _ in range(20):
        await writer.put("shop/a", "1".rjust(1_000))
    assert await result(teams) == (1, None)


@simulated()
async def test_a_used_up_quota_refuses_a_resync(teams: Teams) -> None:
    """The reset would run, but not the pass. A pass that waits for the quota is a problem."""
    await put_all(teams, 30, "1".rjust(1_000))
    token = await teams.admin.tokens.create("shop", GRANTS, quota_bytes=5_000)
    await teams.start(token["token"], {"name": "total", "keys": "shop/", "on_reset": True})
    assert "quota" in (await info_once(teams, lambda info: info["problem"]))["problem"]
    with pytest.raises(Rejected, match="quota"):
        await teams.admin.hooks.resync("total")


@dataclass
class Account:
    balance: int
    owner: str


def zero(context: HookContext) -> object:
    context.store.put("sum", 0)
    return True  # ignored


@hook(keys="shop/", name="total", on_reset=zero, timeout="30s", partitions=1, loop="trio")
async def add_balances(context: HookContext, change: Change[Account]) -> None:
    assert change.new is not None
    if change.new.owner == "hangs":
        await trio.sleep_forever()
    if delay := {"snoozes": Snooze, "retries": Retry}.get(change.new.owner):
        raise delay("10m")
    context.store.increment("sum", change.new.balance - (change.old.balance if change.old else 0))


@pytest.mark.slow
@simulated(hooks=[add_balances])
async def test_reading_an_unknown_old_is_reported(teams: Teams) -> None:
    """One resync repairs the total."""
    await teams.admin.request("capture.set", ["shop/", "none"])
    await put_all(teams, 1, Account(5, "ann"))
    assert await result(teams) == (5, None)
    await put_all(teams, 1, Account(6, "ann"))
    assert "unknown `old`" in str(await result(teams))
    await teams.admin.hooks.resync("total")
    assert await result(teams) == (6, None)


@pytest.mark.slow
@simulated(hooks=[add_balances])
async def test_keys_that_wait_hold_no_pass(teams: Teams) -> None:
    """They are in its first round."""
    await teams.admin.hooks.disable("total")
    await put_all(teams, 50, Account(1, "ann"))
    for number, owner in enumerate(["hangs", "snoozes", "retries"]):
        await teams.admin.put(f"shop/{number:03}", Account(1, owner))
    await teams.admin.hooks.resync("total")
    await teams.admin.hooks.enable("total")
    await teams.cluster.sleep(5)
    assert await teams.admin.get("sum", int) == 47
    info = await teams.admin.hooks.info("total")
    assert (info["lag"], [each["key"] for each in info["failing_keys"]]) == (3, ["shop/002"])


def test_only_an_access_to_old_counts_as_a_read() -> None:
    """A change is still a plain dataclass."""
    change = Change("k", 2, 1)
    assert "old=1" in repr(change)
    assert not read_flags([change])
    assert change.old == 1
    assert read_flags([change]) == READ_OLD
    assert asdict(deepcopy(change)) == vars(change)
