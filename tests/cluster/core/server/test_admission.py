"""Tests for authentication and the permission check at the client port."""

import gc
from typing import Any

import pytest

from cluster.core.access.permissions import needs_of
from cluster.core.machine.access.grants import Grant
from cluster.core.server.admission import Credentials, Rights
from cluster.core.server.connection import Connection
from tests.cluster.client_cluster import cluster_of
from tests.cluster.tokens import apply, client_with, token_with
from tests.harness.entries import Driver
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.errors import (
    Forbidden,
    LimitExceeded,
    Malformed,
    Overloaded,
    Rejected,
    Timeout,
    Unauthorized,
    UnknownRequest,
)
from tremula.requests import REQUESTS, Kind
from tremula.requests.grants import SCOPES

pytestmark = pytest.mark.idle_clock

FREE = {
    "ping", "whoami", "credit", "cancel", "session.open", "session.close", "group.keepalive",
    "idempotency.attach", "call.wait",
    "group.renew", "reply.wait", "reply.forget", "etcd.watches", "etcd.progress", "etcd.status",
    "ticket.check",
}  # fmt: skip
"""Requests that need no grant, because they affect only the caller and name nothing else."""


async def outcome(client: TrioClient, name: str, args: list[Any]) -> str:
    """Return the grant that a request lacks, or "" if it was authorized, whatever its result."""
    try:
        await client.request(name, args)
    except Forbidden as error:
        return error.grant
    except Rejected, UnknownRequest:
        return ""  # refused by the state machine or the fake node
    return ""


async def test_the_first_token_disables_anonymous_access() -> None:
    """Anonymous clients have full access until the first token exists, and none afterwards."""
    async with cluster_of(2) as cluster, client_with(cluster, None) as anonymous:
        await anonymous.put("k", b"v")
        expected = {"principal": "anonymous", "grants": ["admin"]}
        assert await anonymous.request("whoami") == expected
        token = await token_with(cluster, "keys.read:")
        with pytest.raises(Unauthorized, match="a token is required"):
            await anonymous.get("k")
        async with client_with(cluster, token) as client:
            assert (await client.get("k")).value == b"v"
            with pytest.raises(Forbidden, match=r"token:t lacks the grant keys\.write:k"):
                await client.put("k", b"w")
            expected = {"principal": "token:t", "grants": ["keys.read:"]}
            assert await client.request("whoami") == expected
        async with client_with(cluster, token[:-1] + "x") as client:
            with pytest.raises(Unauthorized, match="unknown, expired or revoked"):
                await client.get("k")


CASES: list[tuple[str, str, list[Any], str]] = [
    # granted, request, arguments, missing grant
    ("keys.read:app/", "get", ["app/1"], ""),
    ("keys.read:app/", "get", ["b"], "keys.read:b"),
    ("keys.read:app/", "range", ["app/", "app0"], ""),
    ("keys.read:app/", "range", ["app/", "b"], "keys.read:app/"),  # the end is outside the grant
    ("keys.read:app/", "range", ["app/", ""], "keys.read:app/"),
    ("keys.write:app/", "batch", [[["publish", "t", None, b""]]], "topics.publish:t"),
    ("keys.write:app/", "batch", [[["put", "app/1", b""], ["delete", "b"]]], "keys.write:b"),
    ("keys.write:a", "txn", [[["a", "exists", "=", True]], [], []], "keys.read:a"),
    ("keys.write:a", "txn", [[], [["put", "a", b""]], [["put", "b", b""]]], "keys.write:b"),
    ("keys.write:a", "txn", [[], [["publish", "t", None, b""]]], "topics.publish:t"),
    ("keys.write:a", "txn", [[], [["get", "a"]]], "keys.read:a"),
    ("topics.publish:a.*", "publish", ["a.b", None, b""], ""),
    ("topics.publish:a.*", "publish", ["a.b.c", None, b""], "topics.publish:a.b.c"),
    ("topics.publish:a", "publish_batch", [[["a", None, b""], ["b", None, b""]]],
     "topics.publish:b"),
    ("topics.read:a.>", "events.read", [1, "a.b"], ""),
    ("topics.read:a.>", "events.read", [1], "topics.read:>"),
    ("topics.read:>", "events.read", [1], "keys.read:"),  # events reveal keys
    ("topics.read:hooks.kv.>", "events.query", [{"pattern": "hooks.kv.>"}], "keys.read:"),
    ("keys.read:a", "events.query", [{"pattern": "hooks.kv.>", "key": "a"}], ""),
    ("keys.read:a", "events.query", [{"pattern": "hooks.kv.>", "key": "b"}], "keys.read:b"),
    ("groups.use:g", "group.define", ["g", "a.b", 1, "latest", 1], "topics.read:a.b"),
    ("groups.use:g", "group.define", ["h", "a.b", 1, "latest", 1], "groups.use:h"),
    ("jobs.submit:mail", "job.submit", ["mail", "x", b""], ""),
    ("jobs.submit:mail", "job.cancel", ["mail", [1]], "jobs.manage:mail"),
    ("jobs.manage:mail", "job.move", ["mail", [1], "web"], "jobs.manage:web"),
    ("jobs.work:mail", "group.join", ["job.mail", "m", 1000], ""),
    ("jobs.work:mail", "group.settle", ["job.mail", "m", [], [[1, [["put", ["k", b""]]]]]],
     "keys.write:k"),
    ("groups.use:*", "group.checkpoint", ["g", "m", [], [[0, 1, [["put", ["k", b""]]], []]]],
     "keys.write:k"),
    ("groups.use:*", "group.seek", ["hook.audit", "latest"], "handlers"),
    ("handlers", "webhook.create", [{"pattern": "a.b", "url": "x"}], "topics.read:a.b"),
    ("handlers", "webhook.update", ["ep_a", {"pattern": "a.b"}], "topics.read:a.b"),
    ("topics.read:a.b", "webhook.create", [{"pattern": "a.b", "url": "x"}], "handlers"),
    ("handlers", "webhook.test", ["ep_a"], "webhooks.answers"),
    ("observe", "webhook.answer", ["ep_a", 1], "webhooks.answers"),
    ("observe", "status", [], ""),
    ("observe", "leader.transfer", [], "admin"),
    ("admin", "leader.transfer", [], ""),
]  # fmt: skip


@pytest.mark.parametrize(("granted", "name", "args", "lacking"), CASES)
async def test_the_whole_of_a_request_must_be_granted(
    granted: str, name: str, args: list[Any], lacking: str
) -> None:
    """Each key, topic and effect of a request is checked, and the error names the missing grant."""
    async with cluster_of(1) as cluster:
        token = await token_with(cluster, granted)
        async with client_with(cluster, token) as client:
            assert await outcome(client, name, args) == lacking


@pytest.mark.parametrize(
    ("name", "args"),
    [("txn", ["abc", []]), ("batch", ["abc"]), ("batch", [["abc"]]), ("publish_batch", ["abc"]),
     ("veto.override", ["why", "txn", ["abc", []]]), ("job.retry", ["q", b"abc"]),
     ("subscribe", ["a." * 10_000])],
)  # fmt: skip
def test_the_check_refuses_a_string_that_it_would_iterate_over(name: str, args: list[Any]) -> None:
    """Iterating over a string of several megabytes would block the node for seconds."""
    with pytest.raises((Malformed, LimitExceeded)):
        needs_of(REQUESTS[name], args, Driver().connection)


async def test_responding_needs_a_grant_for_the_request_topic() -> None:
    """A request that the node has not applied yet cannot bypass the check: the client must
    retry."""
    async with cluster_of(1) as cluster:
        token = await token_with(cluster, "topics.respond:prices.*")
        mine = await apply(cluster, "emit", "prices.get", None, b"", None, None, None, 1000)
        other = await apply(cluster, "emit", "orders.ask", None, b"", None, None, None, 1000)
        async with client_with(cluster, token) as client:
            assert await client.respond(mine, b"1.20")
            assert await outcome(client, "respond", [other, b""]) == "topics.respond:>"
            with pytest.raises((Overloaded, Timeout)):  # the deadline can fall into a retry
                await client.respond(other + 1, b"", timeout="50ms")


async def test_each_write_is_authorized_separately() -> None:
    """A forbidden write does not affect the others sent with it."""
    async with cluster_of(1) as cluster:
        token = await token_with(cluster, "keys.write:a", "keys.read:")
        async with client_with(cluster, token) as client:
            found = [outcome(client, "put", [key, b"v", None, None]) for key in ("a1", "b", "a2")]
            assert [await each for each in found] == ["", "keys.write:b", ""]


async def test_joining_a_group_needs_read_access_to_its_pattern() -> None:
    """The worker needs read access to the group's pattern, even if another client defined it."""
    async with cluster_of(1) as cluster:
        await apply(cluster, "group.define", "g", "a.>", 1, "latest", 1, {"mode": "competing"})
        token = await token_with(cluster, "groups.use:g", "topics.read:a.b")
        async with client_with(cluster, token) as client:
            assert await outcome(client, "group.join", ["g", "m", 1000]) == "topics.read:a.>"


async def test_a_stream_ends_with_its_token() -> None:
    """Revoking a token ends the subscriptions that were opened with it."""
    async with cluster_of(1) as cluster:
        token = await token_with(cluster, "topics.read:a")
        async with client_with(cluster, token) as client, client.subscribe("a") as events:
            await until(lambda: cluster.servers[0].streams.active)
            await apply(cluster, "token.revoke", "t")
            with pytest.raises(Unauthorized):
                await anext(events)


async def test_changed_grants_apply_at_once() -> None:
    """Reduced grants apply to an existing connection."""
    async with cluster_of(1) as cluster:
        token = await token_with(cluster, "keys.read:a", "keys.write:a")
        async with client_with(cluster, token) as client:
            assert await outcome(client, "put", ["a", b"v"]) == ""
            await apply(cluster, "access.change", "t", ["keys.read:a"], [])
            assert await outcome(client, "get", ["a"]) == ""
            assert await outcome(client, "put", ["a", b"v"]) == "keys.write:a"


async def test_certificates_keep_their_rights_until_they_have_a_row() -> None:
    """A gateway's certificate gives its callers no rights once tokens exist."""
    async with cluster_of(1) as cluster:
        rights = cluster.servers[0].admission.rights
        web, gateway = Credentials("web"), Credentials("web", for_others=True)
        assert rights(gateway) == rights(web) == Rights("web", None)
        await token_with(cluster, "admin")
        assert rights(web) == Rights("web", None)
        assert rights(gateway) is None
        await apply(cluster, "access.create", "web", None, None, ["observe"], [], 0)
        assert rights(web) == Rights("web", (Grant("observe"),))
        await apply(cluster, "token.revoke", "web")
        assert rights(web) == Rights("web", ())
        for name in ("token:t", "hooks@a", "operator@a", "system"):
            assert rights(Credentials(name)) == Rights(f"certificate:{name}", None)


async def test_every_request_declares_a_permission() -> None:
    """Every request needs a valid grant, except those that affect only the caller."""
    async with cluster_of(1) as cluster:
        state = cluster.node.machine.connection
        for name, row in REQUESTS.items():
            if row.kind is Kind.INTERNAL or name in FREE:
                continue
            if name in ("hooks.attach", "hooks.report"):  # each hook is checked separately
                continue
            if name == "hook.worker_ended":  # it ends only sessions of the caller's principal
                continue
            assert row.permission, f"{name} declares no permission"
            if row.permission.endswith("()") or " " in row.permission:
                continue
            (need,) = needs_of(row, ["name"], state)
            assert need.action in SCOPES, name
            unscoped = "observe", "handlers", "vetoes.write", "admin", "leases.use", "leases.read"
            assert need.action in unscoped, f"{name} declares no scope"


async def test_a_refused_connection_is_freed_without_the_garbage_collector() -> None:
    """Otherwise a client that retries with an old token would fill the node's memory."""

    def connections() -> list[Connection]:
        return [each for each in gc.get_objects(0) if isinstance(each, Connection)]

    async with cluster_of(1) as cluster:
        await token_with(cluster, "observe")
        gc.collect(0)
        gc.disable()
        try:
            async with client_with(cluster, "wrong") as client:
                with pytest.raises(Unauthorized):
                    await client.get("k")
            await until(lambda: not connections(), timeout_s=10)
        finally:
            gc.enable()
