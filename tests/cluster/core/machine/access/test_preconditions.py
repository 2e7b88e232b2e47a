"""A request's permission check and verdict hold for the state in which it is applied."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cluster.core.access.permissions import needs_of
from cluster.core.access.targets import targeted
from cluster.core.machine.access import preconditions
from cluster.core.machine.operations import pack, unpack, unwrapped
from tests.cluster.client_cluster import client_of
from tests.cluster.core.access.generator import RequestGenerator
from tests.cluster.core.access.tenants import (
    HOUR_MS,
    NEVER,
    SECRET,
    SHOP_GRANTS,
    SYSTEM_GRANTS,
    Caller,
    Tenants,
    two_tenants,
)
from tests.cluster.features.etcd.history_node import etcd_cluster
from tests.cluster.features.vetoes.rules import rule
from tests.cluster.features.vetoes.stale_state import commit_elsewhere, through_gate
from tests.cluster.served_node import ERROR
from tests.cluster.tokens import apply, client_with, token_with
from tests.harness.entries import Driver
from tests.hooks.webhooks.stored_webhook import arguments as webhook_arguments
from tremula.errors import DefiniteError, Vetoed
from tremula.requests import REQUESTS
from tremula.runtime.tasks.callback_result import Done
from tremula.values.rejection import Rejection

NEED_NO_PRECONDITION = {
    "delayed.cancel": "an id keeps its topic, and an unknown one needs all topics",
    "respond": "the same",
    "group.fetch": "each event is checked when it leaves the group",
    "job.follow": "each event is checked when it is delivered",
    "batch": "apply rejects the operations that have targets",
    "txn": "the same",
}


@pytest.mark.slow
async def test_every_check_that_reads_the_state_has_a_precondition(tmp_path: Path) -> None:
    """A new row of the request table is covered."""
    async with two_tenants(tmp_path) as tenants:
        requests, connection = RequestGenerator(tenants, Random(1)), tenants.node.machine.connection
        reading: set[str] = set()
        for row in (row for row in REQUESTS.values() if row.changes_state and row.permission):
            calls = [requests.arguments(row) for _ in range(30)]
            connection.exec_trace = lambda *_, name=row.name: reading.add(name) is None  # type: ignore[misc,func-returns-value]
            for args in calls:
                with suppress(DefiniteError):
                    needs_of(row, args, connection)
            connection.exec_trace = None
    assert len(reading) > 30
    assert reading - NEED_NO_PRECONDITION.keys() - targeted().keys() == set()


@contextmanager
def overtaken(tenants: Tenants, changes: list[list[Any]]) -> Iterator[None]:
    """Put operations into the log just before the next one of a token."""
    engine, waiting = tenants.node.replica.engine, [*changes]
    submit = engine.propose

    def submit_after_changes(operation: bytes, done: Done) -> None:
        found = unpack(operation)
        assert not isinstance(found, Rejection)
        if (found[4] or [""])[0].startswith("token:") and unwrapped(*found[2:4])[
            0
        ] != "session.open":
            while waiting:
                name, *args = waiting.pop(0)
                submit(pack(0, 0, "veto.judged", [None, [], [], name, args]), results.append)
        submit(operation, done)

    results: list[object] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine, "propose", submit_after_changes)
        yield
    assert len(results) == len(changes)
    assert not [each for each in results if isinstance(each, Rejection)]


async def refused_after(
    tenants: Tenants, by: Caller, request: list[Any], *changes: list[Any]
) -> None:
    """Check that a request passes on arrival, but is refused if the changes overtake it."""
    is_operation = REQUESTS[request[0]].is_operation
    with overtaken(tenants, [*changes]):
        status, error = await by.send(*request)
        assert status == ERROR, request
    if is_operation:  # a node repeats the steps of an action itself
        assert error[1] == "overloaded", (request, error)
        _, error = await by.send(*request)
    assert error[1] == "forbidden", (request, error)


async def race_leases_and_jobs(tenants: Tenants, shop: Caller) -> None:
    refused = partial(refused_after, tenants, shop)
    for wrap in (lambda *a: [*a], lambda name, *a: ["veto.override", "why", name, a]):
        lease = await shop.do("lease.grant", HOUR_MS)
        await refused(wrap("lease.revoke", lease), ["put", "vault/n", b"", None, None, lease])

    job_requests: list[Any] = [
        lambda ids: ["job.cancel", "shop", ids],
        lambda ids: ["job.retry", "shop", ids],
        lambda ids: ["job.change", "shop", ids, {"priority": "high"}],
        lambda ids: ["job.move", "shop", ids, "shop-other"],
        lambda ids: [
            "group.settle",
            "job.shop",
            "m",
            [],
            [[1, [["job.cancel", ["shop", ids]]]]],
        ],
    ]
    for request_for in job_requests:
        ids = (await shop.do("job.submit", "shop", "n", b""))[:1]
        await refused(request_for(ids), ["job.move", "shop", ids, "vault"])


async def race_groups(tenants: Tenants, shop: Caller) -> None:
    refused = partial(refused_after, tenants, shop)
    competing = {"mode": "competing"}
    group_requests: list[list[Any]] = [
        ["group.define", "shop.>", 1, "latest", 9, competing], ["group.remove"],
        ["group.join", "m", HOUR_MS], ["group.seek", "earliest"], ["group.skip", 1],
        ["group.discard", [1]], ["dlq.redrive", [1]], ["dlq.edit", 1 << 40, b""],
        ["replay.start", 1, 2], ["group.settle", "m", [], []], ["group.ack", "m", []],
        ["group.checkpoint", "m", [], []],
    ]  # fmt: skip
    for number, (name, *args) in enumerate(group_requests):
        group = f"shop-{number}"
        if number % 2:  # otherwise it does not exist yet
            await shop.do("group.define", group, "shop.>", 1, "latest", 1, competing)
        change = ["group.define", group, "vault.>", 1, "latest", 2, competing]
        await refused([name, group, *args], change)

    for number, name in enumerate(("group.keepalive", "group.leave", "group.renew")):
        member = f"m{number}"
        request = [name, [member] if name == "group.renew" else member]
        await refused(request, ["group.join", "vault", member, HOUR_MS])
    await refused(["group.join", "shop-own", "m4", 1_000], ["group.join", "vault", "m4", HOUR_MS])


async def race_definitions(tenants: Tenants, shop: Caller) -> None:
    refused = partial(refused_after, tenants, shop)
    owner = await tenants.caller("webhooks.manage:shop", "topics.read:shop.>")
    foreign = {"timing": {}, "effects": [["put", ["vault/a", b""]]]}
    add = ["schedule.add", "shop-new", NEVER, [["put", ["shop/a", b""]]]]
    await refused(add, ["schedule.define", "shop-new", foreign, 1 << 50, 1 << 50])

    await tenants.admin.do("veto.set", {"name": "r", "keys": "none/", "require": "true"})
    asks = {"name": "r", "operations": ["job"], "type": "subscriber", "ask": "shop.ask"}
    await refused(["veto.enable", "r"], ["veto.disable", "r"], ["veto.define", asks])

    for name in ("webhook.delete", "hook.disable"):
        webhook = f"ep_shop--{name[:4]}"  # an operator may use this name too
        add_webhook = ["webhook.add", *webhook_arguments(webhook, pattern="vault.x")]
        await refused_after(tenants, owner, [name, webhook], add_webhook)
    add_webhook = ["webhook.add", *webhook_arguments("ep_late", pattern="vault.x")]
    await refused(["hook.enable", "ep_late", "earliest"], add_webhook)

    # What no precondition can cover needs the widest grant.
    cancel = [["job.cancel", ["shop", [1]]]]
    assert await shop.missing_grant("schedule.add", "shop-c", NEVER, cancel) == "jobs.manage:*"
    unit = [0, 1 << 40, []]
    assert await shop.missing_grant("group.checkpoint", "shop-plain", "m", [], [unit])


@pytest.mark.slow
async def test_a_request_is_checked_again_if_its_target_changes(tmp_path: Path) -> None:
    """Each is allowed when it arrives. Just before it, something foreign gets behind its name."""
    async with two_tenants(tmp_path) as tenants:
        grants = [each for each in (*SHOP_GRANTS, *SYSTEM_GRANTS) if each != "leases.manage"]
        shop = await tenants.caller(*grants)
        for race in (race_leases_and_jobs, race_groups, race_definitions):
            await race(tenants, shop)


def test_only_a_new_foreign_dead_letter_fails_a_precondition() -> None:
    """An event of an earlier pattern may die later. Removing one needs no further grant."""
    driver = Driver()
    driver.do("group.define", "g", "vault", 1, "latest", 1, {"mode": "competing"})
    driver.do("group.join", "g", "m", HOUR_MS)
    revision = driver.do("publish", "vault", None, b"")
    token, *_ = driver.do("group.fetch", "g", "m", 1, 1_000)
    driver.do("group.define", "g", "shop", 1, "latest", 2)
    targets = [("letters", ["g", [revision]]), ("letters", ["g", None])]
    before = preconditions.observe(driver.connection, targets)
    driver.do("group.settle", "g", "m", [[revision, token, "dead", "e"]], [])
    assert not any(preconditions.hold(driver.connection, [each]) for each in before)
    after = preconditions.observe(driver.connection, targets)
    driver.do("group.discard", "g", [revision])
    assert preconditions.hold(driver.connection, after)


@pytest.mark.parametrize("bad", [1, [], ["x", [], []], ["group", [], []], ["lease", [1, 2], 3]])
def test_a_malformed_precondition_is_a_rejection(bad: Any) -> None:
    """Apply never raises, and older entries know no preconditions."""
    meta = [*[None] * 5, [bad]]
    assert Driver().do("delete", "k", meta=meta).code == "rights_changed"
    assert Driver(version=10).do("delete", "k", meta=meta).code == "malformed"


KEEP = {"name": "keep", "keys": "keep/", "operations": ["delete"], "require": "false"}


@pytest.mark.idle_clock
@pytest.mark.parametrize(("key", "rounds"), [("keep/n", 2), ("other", 1)])
async def test_a_key_that_joins_a_lease_meanwhile_is_judged(key: str, rounds: int) -> None:
    """One that no rule guards costs no further round."""
    async with etcd_cluster() as cluster:
        await rule(cluster, **KEEP)
        await apply(cluster, "lease.grant", HOUR_MS, 7)
        commit_elsewhere(cluster, "put", key, b"", None, None, 7)
        before = cluster.node.request_count
        result = await through_gate(cluster, "lease.revoke", [7])
        assert isinstance(result, Rejection) == bool(cluster.node.machine.get(key)) == (rounds > 1)
        assert cluster.node.request_count - before == rounds


@pytest.mark.idle_clock
@pytest.mark.parametrize(
    "request_", [("lease.revoke", [7]), ("etcd.txn", [[], [["delete", b"k", b"l", False]]])]
)
async def test_a_key_that_is_gone_meanwhile_causes_no_veto(request_: Any) -> None:
    """A refusal is linearizable too."""
    async with etcd_cluster() as cluster:
        await apply(cluster, "lease.grant", HOUR_MS, 7)
        await apply(cluster, "put", "keep/n", b"", None, None, 7)
        await rule(cluster, **KEEP)
        commit_elsewhere(cluster, "veto.override", "why", "delete", ["keep/n"])
        assert not isinstance(await through_gate(cluster, *request_), Rejection)


def test_a_new_key_within_the_grants_does_not_disturb_a_revocation() -> None:
    """So a busy lease can be revoked in one attempt."""
    driver = Driver()
    driver.do("lease.grant", HOUR_MS, 7)
    observed = preconditions.observe(driver.connection, [("lease", [7, ["a/", "c/"]])])
    for key in ("a/1", "c/1", "b/1"):
        driver.do("put", key, b"", None, None, 7)
        assert preconditions.hold(driver.connection, observed) == (key != "b/1")


@pytest.mark.idle_clock
@pytest.mark.parametrize("reason", [None, "numbers only"])
@pytest.mark.parametrize("may_read", [False, True])
async def test_a_veto_quotes_a_kept_value_only_to_its_readers(
    reason: str | None, may_read: bool
) -> None:
    """A value that the caller has sent is always quoted."""
    async with etcd_cluster() as cluster:
        async with client_of(cluster) as client:
            await client.put("k", f'"{SECRET}"')
        await rule(
            cluster,
            name="r",
            keys="k",
            operations=["put"],
            schema={"type": "number"},
            **{"reason": reason} if reason else {},
        )
        token = await token_with(cluster, "keys.write:k", *["keys.read:k"] * may_read)
        async with client_with(cluster, token) as client:
            for value in (None, f'"{SECRET}"'.encode()):
                nested = ["txn", [], [["put", b"k", value, 0, False]], []]
                with pytest.raises(Vetoed) as raised:
                    await client.request("etcd.txn", [[], [nested]])
                assert (SECRET in raised.value.reason) == (may_read or value is not None)
                assert raised.value.reason.startswith(reason or "")
