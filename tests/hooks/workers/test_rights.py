"""What a team can do with a narrow token, and what it cannot."""

from typing import Any

import pytest
import trio

from tests.hooks.workers.teams import PACK, SHOP, Teams, simulated
from tremula import HookContext, hook
from tremula.effects import Effect, put
from tremula.errors import Forbidden, Rejected
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import DONE, Failed, Outcome, Succeeded
from tremula.runtime.runner.protocol import AttemptRequest

SECRET = "S3CR3T"


@hook("vault.>", name="shop.on_nodes", max_attempts=1)
async def on_nodes(context: HookContext) -> None:
    raise ValueError(SECRET)


@simulated(hooks=[on_nodes])
async def test_each_hook_is_accepted_or_refused_with_its_reason(teams: Teams) -> None:
    """A refused hook leaves nothing in the cluster."""
    token = await teams.token("shop", *SHOP)
    await teams.start(await teams.token("rival", *SHOP), {**PACK, "name": "shop.taken"})
    await teams.start(token, {**PACK, "name": "shop.twice", "defined_in": "orders"})
    cases: list[tuple[str, dict[str, Any]]] = [
        ("invalid", {"type": "shell", "command": "true"}),
        ("invalid", {"handler_id": "shop.on_nodes"}),
        ("invalid", {"scope": "node"}),
        ("invalid", {"execution_mode": "job"}),
        ("invalid", {"pattern": None}),
        ("invalid", {"filter": "(" * 50_000}),
        ("invalid", {"after": "shop.nobody"}),
        ("invalid", {"name": "shop.a", "after": "shop.b"}),
        ("invalid", {"name": "shop.b", "after": "shop.a"}),
        ("forbidden", {"name": "vault"}),
        ("forbidden", {"pattern": ">"}),
        ("forbidden", {"after": "vault"}),
        ("forbidden", {"renamed_from": "vault"}),
        ("on_nodes", {"name": "shop.on_nodes"}),
        ("on_nodes", {"renamed_from": "shop.on_nodes"}),
        ("conflict", {"name": "shop.twice", "defined_in": "carts", "pattern": "shop.carts"}),
        ("owned", {"name": "shop.taken"}),
        ("owned", {"renamed_from": "shop.taken"}),
    ]
    hooks = [{**PACK, "name": f"shop.{at}", **options} for at, (_, options) in enumerate(cases)]
    worker = await teams.start(token, PACK, *hooks)
    assert [worker.reasons.get(each["name"]) for each in hooks] == [reason for reason, _ in cases]
    names = [row["handler"] for row in await teams.admin.hooks.list()]
    assert names == ["shop.on_nodes", "shop.pack", "shop.taken", "shop.twice"]


@pytest.mark.slow
@simulated()
async def test_a_name_stays_with_its_owner_until_it_is_released_or_revoked(teams: Teams) -> None:
    """Each new owner continues at the position, if it may read the events that wait there."""
    admin = teams.admin
    first, second = await teams.token("first", *SHOP), await teams.token("second", *SHOP)
    await teams.drain(await teams.start(first, PACK))
    first = (await admin.tokens.rotate("first"))["token"]
    assert (await teams.start(second, PACK)).reasons == {"shop.pack": "owned"}
    worker = await teams.start(first, PACK)
    for remove in (admin.hooks.release, admin.hooks.forget):
        with pytest.raises(Rejected, match="stop it first"):
            await remove("shop.pack")
    await teams.drain(worker)
    revision = await teams.order()
    await admin.hooks.release("shop.pack")
    blind = await teams.token("blind", "handlers.manage:*", "topics.read:other")
    refused = await teams.start(blind, {**PACK, "pattern": "other"})
    assert refused.reasons == {"shop.pack": "forbidden"}
    await teams.start(second, PACK)
    assert await teams.outcome(revision) == "done"
    await admin.tokens.revoke("second")
    assert (await teams.start(first, PACK)).is_ready


@pytest.mark.slow
@simulated()
async def test_effects_have_the_rights_of_the_worker(teams: Teams) -> None:
    """Grants and veto rules refuse only their own event. Nothing commits after a revocation."""
    effects = {
        "done": put("shop/a", b""),
        "lacks the grant keys.write:vault/a": put("vault/a", b""),
        "vetoed": put("shop/frozen/a", b""),
        "cannot be an effect": Effect("hook.forget", ("shop.pack",)),
        "malformed": Effect("put", ("shop/frozen/a", [1])),
    }
    returned = trio.Event()

    async def write(request: AttemptRequest, delivery: Delivery) -> Outcome:
        returned.set()
        if delivery.order_key not in effects:
            await teams.cluster.sleep(0.02)  # the revocation enters the log just before its outcome
        return Succeeded((effects.get(delivery.order_key, put("shop/late", b"")),))

    await teams.admin.vetoes.set("frozen", "false", keys="shop/frozen/")
    await teams.start(await teams.token("shop", *SHOP), PACK, handle=write)
    for expected, revision in {key: await teams.order(key) for key in effects}.items():
        assert expected in await teams.outcome(revision)
    returned = trio.Event()
    revision = await teams.order()
    await returned.wait()
    await teams.admin.tokens.revoke("shop")
    await teams.start(await teams.token("next", *SHOP), PACK)
    assert await teams.outcome(revision) == "done"
    writes = teams.cluster.events("hooks.kv.write_committed")
    assert [(each.key, each.actor) for each in writes] == [("shop/a", "token:shop")]


@pytest.mark.slow
@simulated(hooks=[on_nodes])
async def test_neither_a_worker_nor_its_filters_see_data_outside_its_grants(teams: Teams) -> None:
    """Other keys are skipped, quoted errors are redacted, and foreign replays are not sent."""
    admin, token = teams.admin, await teams.token("shop", *SHOP, "topics.read:hooks.hook.failed")
    failed = {"name": "shop.failed", "pattern": "hooks.hook.failed"}
    worker = await teams.start(
        token,
        {"name": "shop.keys", "pattern": "hooks.kv.*", "filter": "int(data.value) > 0"},
        failed,
        {**failed, "name": "shop.guess", "filter": f'data.error.contains("{SECRET}")'},
    )
    foreign, own = await admin.put(f"vault/{SECRET}", SECRET), await admin.put("shop/a", "1")
    await teams.order(SECRET, "vault.a")
    await admin.request("replay.start", ["hook.shop.keys", foreign, foreign])
    await teams.cluster.sleep(2)
    assert sorted(each.handler for each in worker.requests) == ["shop.failed", "shop.keys"]
    assert own in worker.revisions
    assert SECRET not in repr(worker.requests)
    assert await admin.group("hook.shop.keys").dead_letters() == []
    assert "outside the prefixes" in await teams.outcome(foreign, "shop.keys")
    team = await teams.connect(token)
    for revision in (foreign, worker.revisions[-1]):
        for request, arguments in (
            ("hooks.explain", [{"revision": revision}]),
            ("hooks.wait", ["shop.guess", revision]),
        ):
            with pytest.raises(Forbidden) as raised:
                await team.request(request, arguments)
            assert SECRET not in str(raised.value)


@pytest.mark.slow
@simulated(hooks=[on_nodes])
async def test_nothing_that_depends_on_a_filter_confirms_a_guess(teams: Teams) -> None:
    """Lags, waits and `after` are those of the redacted event, unless the owner may read it."""
    failed = "hooks.hook.failed"
    token = await teams.token("shop", *SHOP, f"topics.read:{failed}", "observe")
    wide = await teams.token("wide", "admin")
    filters = {
        "shop.right": f'data.error.contains("{SECRET}")',
        "shop.wrong": 'data.error.contains("other")',
        "shop.open": 'data.handler == "shop.on_nodes"',
    }
    hooks = [{"name": name, "pattern": failed, "filter": text} for name, text in filters.items()]
    await teams.drain(await teams.start(token, *hooks))
    await teams.drain(await teams.start(wide, {**hooks[0], "name": "wide"}))
    await teams.start(wide, {"name": "next", "pattern": failed, "after": "shop.right"})
    await teams.admin.publish("vault.a", b"", correlation_id=SECRET)
    await teams.eventually(lambda: bool(teams.cluster.events(failed)))
    (event,) = teams.cluster.events(failed)

    team = await teams.connect(token)
    for name, lag in {"shop.right": 0, "shop.wrong": 0, "shop.open": 1, "wide": 1}.items():
        assert (await team.hooks.info(name))["lag"] == lag
        waited = await team.request("hooks.wait", [name, event.revision, 100])
        assert waited["state"] == ("pending" if lag else "no_match")
    assert await teams.outcome(event.revision, "next") == "done"
    with pytest.raises(Forbidden):
        await team.request("events.query", [{"pattern": failed, "correlation_id": SECRET}])


async def fail_at_first(request: AttemptRequest, delivery: Delivery) -> Outcome:
    return DONE if delivery.redrives else Failed(f"no {delivery.order_key}", final=True)


@pytest.mark.slow
@simulated()
async def test_a_narrowed_token_no_longer_gets_its_earlier_events(teams: Teams) -> None:
    """Neither a redrive, the dead letters nor the history show them."""
    token = await teams.token("shop", *SHOP, "topics.read:vault.>")
    worker = await teams.start(token, {**PACK, "pattern": "vault.>"}, handle=fail_at_first)
    revision = await teams.order(SECRET, "vault.a")
    await teams.outcome(revision)
    await teams.admin.tokens.change("shop", grants=SHOP)
    worker, team = await teams.start(token, PACK), await teams.connect(token)
    group = team.group("hook.shop.pack")
    shown = [await group.dead_letters(), await team.hooks.history("shop.pack")]
    shown += [await team.hooks.info("shop.pack"), await group.redrive([revision])]
    shown.append(await teams.eventually(group.dead_letters))
    assert SECRET not in repr(shown)
    assert worker.requests == []


@pytest.mark.slow
@simulated(hooks=[on_nodes])
async def test_a_team_operates_its_own_handlers_and_no_others(teams: Teams) -> None:
    """A handler on the nodes is not its own, even if the grant covers the name."""
    token = await teams.token("shop", *SHOP, "webhooks.manage:shop")
    await teams.start(await teams.token("other", "admin"), {**PACK, "name": "other"})
    worker, team = await teams.start(token, PACK, handle=fail_at_first), await teams.connect(token)
    revision = await teams.order()
    assert "no k" in str((await team.wait_handled("shop.pack", revision)).because)
    assert (await team.hooks.history("shop.pack"))["attempts"][0]["error"] == "no k"
    observer = await teams.connect(await teams.token("observer", "observe"))
    for client, error in ((team, "no k"), (observer, "[redacted]")):
        assert (await client.hooks.info("shop.pack"))["letters"][0]["error"] == error
    explained = (await team.hooks.explain(revision))["handlers"]
    for rows in (await team.hooks.list(), await team.hooks.metrics(), explained):
        assert [row["handler"] for row in rows] == ["shop.pack"]
    await teams.drain(worker)
    requests: dict[str, list[Any]] = {
        "hooks.info": [], "hooks.metrics": [], "hooks.history": [], "hook.disable": [],
        "hook.enable": [], "group.describe": [], "group.pause": [], "group.resume": [],
        "dlq.list": [], "dlq.show": [revision], "dlq.redrive": [[revision]],
        "group.discard": [[revision]], "group.seek": ["earliest"], "group.skip": [revision],
        "hooks.map": [], "hook.release": [], "hook.forget": [],
    }  # fmt: skip
    narrow = await teams.connect(await teams.token("narrow", *SHOP, "topics.read:vault.>"))
    for request, arguments in requests.items():
        prefix = "" if request.startswith("hook") else "hook."
        for name in ("other", "shop.on_nodes", "unknown"):
            with pytest.raises(Forbidden):
                await narrow.request(request, [prefix + name, *arguments])
        await team.request(request, [f"{prefix}shop.pack", *arguments])
    assert await team.hooks.list() == []


@pytest.mark.slow
@simulated()
async def test_effects_use_the_quota_of_the_token(teams: Teams) -> None:
    """Those that exceed it wait, and the worker is told why."""

    async def store(request: AttemptRequest, delivery: Delivery) -> Outcome:
        return Succeeded((put("shop/large", bytes(60_000)),))

    created = await teams.admin.tokens.create("shop", SHOP, quota_bytes=100_000)
    worker = await teams.start(created["token"], PACK, handle=store)
    first, second = await teams.order(), await teams.order()
    assert await teams.outcome(first) == "done"
    await teams.eventually(lambda: "quota" in str(worker.standby))
    await teams.admin.tokens.change("shop", quota_bytes=0)
    assert await teams.outcome(second) == "done"
