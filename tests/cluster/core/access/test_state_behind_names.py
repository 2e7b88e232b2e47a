"""Examples of what narrow grants refuse, redact and still allow in a cluster with two tenants."""

from pathlib import Path
from typing import Any

import pytest

from cluster.core.access import group_permissions
from cluster.core.access.group_permissions import HTTP_SESSION_MS
from cluster.core.access.redaction import REDACTED
from cluster.core.machine.access.state import BUILT_IN_ROLES
from cluster.gateway.routes.workers import SESSION_MS
from hooks.attempts.job_submission import EVENT_TYPE
from tests.cluster.core.access.tenants import (
    HIDDEN_NAME,
    HOUR_MS,
    NEVER,
    SECRET,
    SHOP_GRANTS,
    Tenants,
    two_tenants,
)
from tests.cluster.served_node import ERROR
from tests.harness.waiting import until
from tremula.events import publisher
from tremula.events.event import Event


@pytest.mark.slow
async def test_narrow_grants_cover_the_state_behind_a_name(tmp_path: Path) -> None:
    """The steps share one node, because filling it takes seconds."""
    async with two_tenants(tmp_path) as tenants:
        for step in (
            _check_redactions, _check_job_search, _check_refusals, _check_groups, _check_packed,
            _check_members, _check_webhooks, _check_headers, _check_documented_grants,
            _check_orphans, _check_lookups,
        ):  # fmt: skip
            await step(tenants)


async def _check_redactions(tenants: Tenants) -> None:
    """Check that the secret is hidden from a narrow token, and visible to the role `reader`."""
    narrow = await tenants.caller(*SHOP_GRANTS, "observe", "topics.read:hooks.>")
    reader = await tenants.caller(*BUILT_IN_ROLES["reader"])
    (failed,) = tenants.dead_letters("hook.direct")
    requests: list[list[Any]] = [
        ["veto.list"], ["hooks.info", "direct"], ["hooks.wait", "direct", failed], ["replay.list"],
        ["webhook.list"], ["webhook.deliveries", "ep_shop"], ["dlq.list", "shop-was"],
        ["dlq.list", "job.shop-events"], ["job.list", "shop-events"],
        *(["job.show", "shop-events", job] for job in tenants.dead_letters("job.shop-events")),
        ["schedule.show", "shop-reset"], ["schedule.show", "shop-jobs"],
        *(["events.read", 1, f"hooks.{name}.>"] for name in ("veto", "group", "hook", "audit")),
    ]  # fmt: skip
    for request in requests:
        assert SECRET in repr(await reader.do(*request)), request
        result = await narrow.do(*request)
        assert SECRET not in repr(result), request
        assert REDACTED in repr(result) or request[0] == "events.read", request
        for fields in result[0] if request[0] == "events.read" else ():
            publisher.cloud_event(Event(*fields), "c")  # clients can still decode it
    vault = await tenants.caller("observe", "keys.read:vault/")
    assert SECRET in repr(await vault.do("veto.list"))
    shop = await tenants.caller(*SHOP_GRANTS)
    for request in (["queue.show", "shop-hidden"], ["dlq.list", "shop-hidden"]):
        assert HIDDEN_NAME in repr(await narrow.send(*request))
        assert "did you mean" not in repr(await shop.send(*request))
    assert 'did you mean "shop-other"' in repr(await shop.send("job.retry", "shop-otter", []))


async def _check_job_search(tenants: Tenants) -> None:
    """Check that no filter confirms a guess at what `job.show` would refuse or redact."""
    shop = await tenants.caller(*SHOP_GRANTS)
    reader = await tenants.caller(*BUILT_IN_ROLES["reader"])
    for name in ("text", "search", "error"):
        for request in ("job.list", "job.count"):
            assert "shop-events" in repr(await reader.do(request, None, {name: SECRET}))
            assert not await shop.do(request, None, {name: SECRET})
    assert not await shop.do("job.find", "shop-events", {"text": SECRET})
    hidden = tenants.dead_letters("job.shop-events")[0]
    assert hidden in await shop.do("job.find", "shop-events", {"text": str(hidden)})
    own = {job["queue"] for job in await shop.do("job.list", None)}
    assert own < {job["queue"] for job in await reader.do("job.list", None)}
    for queue in own:
        await shop.do("queue.show", queue)
    observer = await tenants.caller("observe")
    assert not await observer.do("job.count", None)


async def _check_refusals(tenants: Tenants) -> None:
    shop = await tenants.caller(*SHOP_GRANTS, "handlers", "vetoes.write", "topics.read:hooks.>")
    old, own = tenants.dead_letters("shop-was"), [["put", ["shop/a", b""]]]
    ((token,),) = tenants.rows("SELECT token FROM consumer_groups WHERE name = 'shop-plain'")
    forged = [[0, token, 0, old, False, 0, [[*old, 1, "to read it"]]]]
    acked, effects = [[0, token, 0, old, False, 1, []]], [[0, *old, own]]
    event_job = tenants.dead_letters("job.shop-events")[0]
    cases: list[tuple[list[Any], str]] = [
        (["group.define", "shop-kv", "shop.>", 1, "latest", 2], "keys.read:"),
        (["group.define", "shop-new", "hooks.veto.>", 1, "latest", 1], "keys.read:"),
        (["group.seek", "shop-pending", "latest"], "topics.read:>"),
        (["group.remove", "shop-was"], "keys.read:"),
        (["group.discard", "shop-was", old], "keys.read:"),
        (["dlq.show", "shop-was", *old], "keys.read:"),
        (["dlq.show", "job.shop-events", event_job], "topics.read:>"),
        (["dlq.redrive", "shop-was", old], "keys.read:"),
        (["dlq.edit", "shop-was", *old, b""], "topics.publish:>"),
        (["dlq.list", "job.shop-fake"], "topics.read:vault.>"),
        (["replay.start", "shop-kv", 1], "keys.read:"),
        (["group.checkpoint", "shop-plain", "shop-plain-m", forged, []], "keys.read:"),
        (["group.checkpoint", "shop-plain", "shop-plain-m", acked, effects], "keys.read:"),
        (["group.settle", "shop-was", "shop-was-m", [], [[*old, own]]], "keys.read:"),
        (["group.settle", "job.shop-fake", "m", [], [[1, own]]], "topics.read:vault.>"),
        (["group.checkpoint", "job.shop-fake", "m", [], [[0, 1, own]]], "topics.read:vault.>"),
        (["group.consume", "job.shop-fake", "m", 9], "topics.read:vault.>"),
        (["group.settle", "job.shop-events", "m", [], [[event_job, own]]], "topics.read:>"),
        # A node that lags cannot tell what a later revision is.
        (["group.settle", "shop-own", "m", [], [[1 << 40, own]]], "topics.read:>"),
        (["group.settle", "job.shop-new", "m", [], [[1 << 40, own]]], "topics.read:>"),
        (["subscribe", "hooks.group.>", "earliest", 9, "vault/"], "keys.read:vault/"),
        (["schedule.run", "shop-reset"], "keys.write:vault/a"),
        (["schedule.resume", "shop-reset"], "keys.write:vault/a"),
        (["schedule.add", "shop-reset", NEVER, own], "keys.write:vault/a"),
        (["job.show", "shop", tenants.moved_job], "jobs.read:*"),
        (["job.retry", "shop", [tenants.moved_job]], "jobs.manage:*"),
        (["job.preview", "shop", [tenants.moved_job]], "jobs.manage:*"),
        (["job.move", "shop", [tenants.moved_job], "shop-other"], "jobs.manage:*"),
        (["job.find", "shop-events", {"error": "S3"}], "topics.read:>"),
        (["dlq.edit", "job.shop-events", event_job, b""], "topics.read:>"),
        (["webhook.recover", "ep_shop", 0], "topics.read:>"),
        (["webhook.update", "ep_shop", {"owner": "shop"}], "topics.read:>"),
        (["webhook.resend", "ep_vault", 1], "topics.read:vault.direct"),
        (["webhook.enable", "ep_vault", "earliest"], "topics.read:vault.direct"),
        (["webhook.delete", "ep_vault"], "topics.read:vault.direct"),
        (["webhook.delete", "vault"], "topics.read:vault.direct"),
        (["webhook.rotate", "vault"], "topics.read:vault.direct"),
        (["veto.set", {"name": "r", "keys": "vault/", "ask": "shop.ask"}], "keys.read:vault/"),
        (["veto.set", {"name": "r", "keys": "shop/", "ask": "vault"}], "topics.publish:vault"),
        (["veto.enable", "asks"], "keys.read:vault/"),
    ]
    for request, grant in cases:
        assert await shop.missing_grant(*request) == grant, request
    _, error = await shop.send("workflow.begin", "job.shop-events", event_job, 1)
    assert error[2].startswith("fenced: the worker may not read")  # so another one continues
    submitter = await tenants.caller("jobs.submit:shop-events")
    imitation = ["job.submit", "shop-events", "queued", b"", EVENT_TYPE]
    assert await submitter.missing_grant(*imitation) == "handlers"


async def _check_groups(tenants: Tenants) -> None:
    """Check that events of an earlier pattern or an earlier group of that name are not
    delivered."""
    shop = await tenants.caller(*SHOP_GRANTS)
    await shop.do("group.define", "shop-gone", "shop.>", 1, "earliest", 1, {"mode": "competing"})
    await shop.do("group.join", "shop-gone", "shop-gone-m", HOUR_MS)
    for group in ("shop-was", "shop-pending", "shop-gone"):
        _, _, leased, _ = await shop.do("group.fetch", group, f"{group}-m", 100, 1 << 20)
        assert {item[1][1] for item in leased} == {"shop.order"}
    status, value = await shop.send("group.consume", "shop-part", "shop-part-m", 100)
    while status != ERROR:
        _, status, value = await shop.client.receive()
        assert SECRET not in repr(value)
    assert value[3]["grant"] == "topics.read:>"
    assert SECRET not in repr(shop.received)


async def _check_packed(tenants: Tenants) -> None:
    """Check that events are sent in their stored form only if the caller may read all of them."""
    admin, shop = tenants.admin, await tenants.caller(*SHOP_GRANTS)
    group, options = "shop-packed", {"mode": "competing"}
    own, foreign = ["shop.packed", None, b"own"], ["vault.packed", None, SECRET.encode()]
    await admin.do("group.define", group, "*.packed", 1, "latest", 1, options)
    await admin.do("publish_batch", [own, foreign] * 10 + [own] * 20)
    await admin.do("group.join", group, "first", HOUR_MS)
    await admin.do("group.fetch", group, "first", 20, 1 << 20)
    await admin.do("group.leave", "first", group)  # its events count as not delivered
    await admin.do("group.define", group, "shop.packed", 1, "latest", 2, options)
    await shop.do("group.join", group, "second", HOUR_MS)
    fetch = ["group.fetch", group, "second", 20, 1 << 20, 0, False, True]
    assert [item[1][1] for item in (await shop.do(*fetch))[2]] == ["shop.packed"] * 10
    ((_, stored, ordinals, *_),) = (await shop.do(*fetch))[2]
    assert (stored.count(b"own"), len(ordinals)) == (20, 20)
    assert SECRET not in repr(shop.received)


async def _check_members(tenants: Tenants) -> None:
    """Check that a join cannot replace a foreign member's session.

    HTTP workers may share a name.
    """
    shop = await tenants.caller(*SHOP_GRANTS)
    assert await shop.missing_grant("group.join", "shop-own", "vault-m", 500) == "groups.use:*"
    assert HTTP_SESSION_MS == SESSION_MS
    await tenants.admin.do("group.join", "job.vault", "w1", SESSION_MS)
    assert await shop.missing_grant("group.join", "shop-plain", "w1", SESSION_MS) == "jobs.work:*"
    await shop.do("group.join", "job.shop", "w1", SESSION_MS)
    assert await shop.do("group.leave", "w1", "job.shop") == 1


async def _check_webhooks(tenants: Tenants) -> None:
    """Check that a new webhook does not send events redriven for an earlier one of that name."""
    shop = await tenants.caller("handlers", "topics.read:shop.>")
    definition = {"url": tenants.shop_url, "pattern": "shop.hook", "start": "earliest"}
    await shop.do("webhook.create", definition, {"name": "ep_gone"})
    await until(lambda: tenants.dead_letters("hook.ep_gone"))
    assert not tenants.has_leaked_to_webhook()
    # A changed URL or body must not receive credentials that another principal stored.
    await tenants.admin.do("webhook.update", "ep_gone", {"token": SECRET})
    for change in ({"url": tenants.receiver.url}, {"body": '{"text": "{token:99}"}'}):
        assert await shop.missing_grant("webhook.update", "ep_gone", change) == "admin"
    await shop.do("webhook.update", "ep_gone", {"url": tenants.shop_url, "retry_count": 1})
    await shop.do("webhook.update", "ep_gone", {"url": tenants.receiver.url, "token": "own"})


async def _check_headers(tenants: Tenants) -> None:
    """Check that the node's worker ignores a forged timeout that the job option would not allow."""
    shop = await tenants.caller("jobs.submit:shop-events")
    for timeout in ("²", "9" * 400):
        job = ["shop-events", "queued", b"", None, {"job-timeout_ms": timeout}, {"max_attempts": 1}]
        job_id, _ = await shop.do("job.submit", *job)
        ended = await tenants.admin.do("job.wait", "shop-events", job_id)
        assert "exit status 1" in ended["error"]


async def _check_documented_grants(tenants: Tenants) -> None:
    """Check that each documented grant is still enough for its task."""
    first, second = tenants.dead_letters("shop-own")
    consumer = ("groups.use:shop-own", "topics.read:shop.>")
    tasks: list[tuple[tuple[str, ...], list[Any]]] = [
        (("groups.use:shop-kv",), ["group.pause", "shop-kv"]),
        (("groups.use:shop-kv",), ["group.resume", "shop-kv"]),
        (("groups.read:shop-own", "topics.read:shop.>"), ["dlq.show", "shop-own", first]),
        (consumer, ["dlq.redrive", "shop-own", [first]]),
        ((*consumer, "topics.publish:shop.>"), ["dlq.edit", "shop-own", second, b""]),
        (consumer, ["group.seek", "shop-own", "earliest"]),
        (consumer, ["group.remove", "shop-own"]),
        (("groups.use:shop-was", "topics.read:shop.>"),
         ["group.define", "shop-was", "shop.>", 1, "latest", 2]),
        (("jobs.manage:vault", "jobs.submit:vault"),
         ["dlq.edit", "job.vault", tenants.moved_job, b""]),
        (("jobs.read:shop", "jobs.read:vault"), ["job.wait", "shop", tenants.moved_job]),
        (("schedules.write:shop-own", "keys.write:shop/"), ["schedule.run", "shop-own"]),
        (("schedules.write:shop-own", "keys.write:shop/"), ["schedule.show", "shop-own"]),
        (("schedules.write:shop-reset",), ["schedule.remove", "shop-reset"]),
        (("handlers",), ["hook.disable", "direct"]),
        (("handlers",), ["hook.enable", "direct"]),
        (("handlers",), ["hooks.trigger", "vault.direct"]),
        (("vetoes.write",), ["veto.set", {"name": "r", "keys": "x", "require": "true"}]),
        (("observe",), ["hooks.list"]),
        (BUILT_IN_ROLES["developer"], ["group.remove", "shop-was"]),
        (BUILT_IN_ROLES["developer"], ["schedule.resume", "shop-jobs"]),
    ]  # fmt: skip
    for grants, request in tasks:
        caller = await tenants.caller(*grants)
        assert REDACTED not in repr(await caller.do(*request)), request


async def _check_orphans(tenants: Tenants) -> None:
    """Check that the doctor lists the schedules and webhooks of a revoked token."""
    author = await tenants.caller(*SHOP_GRANTS, "handlers")
    await author.do("schedule.add", "shop-left", NEVER, [["put", ["shop/a", b""]]])
    await author.do("webhook.update", "ep_shop", {"url": tenants.shop_url})
    principal = (await author.do("whoami"))["principal"]
    await tenants.admin.do("token.revoke", principal.removeprefix("token:"))
    found = [each["detail"] for each in await tenants.admin.do("doctor.node")]
    assert f"{principal} was revoked, but the schedules that it defined remain: shop-left" in found
    assert f"{principal} was revoked, but the webhooks that it defined remain: ep_shop" in found


async def _check_lookups(tenants: Tenants) -> None:
    """Check that a caller without the grant for a group cannot make the node read the log."""
    caller = await tenants.caller("keys.read:shop/", "keys.write:shop/")
    own = [["put", ["shop/a", b""]]]
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(group_permissions, "EventLookup")
        for request in (
            ["group.settle", "shop-own", "m", [], [[1, own]]],
            ["group.checkpoint", "shop-own", "m", [], [[0, 1, own]]],
        ):
            assert await caller.missing_grant(*request) == "groups.use:shop-own"
