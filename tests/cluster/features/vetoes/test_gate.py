"""Tests that veto rules at the client port cover every write path and delay nothing else."""

from typing import Any

import pytest

from cluster.core.machine.access import secrets
from cluster.core.machine.operations import pack
from cluster.features.vetoes.operations import OPERATIONS, RuleCache
from hooks.vetoes.state import listing
from tests.cluster.client_cluster import client_of, cluster_of
from tests.cluster.features.vetoes.rules import BAD, GOOD, TOTALS, rule, stored
from tests.cluster.tokens import apply, client_with
from tests.harness.entries import Driver
from tremula.effects import publish, put, submit
from tremula.errors import Malformed, Rejected, Vetoed
from tremula.requests import REQUESTS

pytestmark = pytest.mark.idle_clock


async def test_a_rule_covers_every_write_path() -> None:
    """A rule applies to a single write, a batch and both branches of a transaction."""
    async with cluster_of(2) as cluster, client_of(cluster) as client:
        await rule(cluster, **TOTALS)
        bad = put("orders/1", BAD)
        requests: list[tuple[str, list[Any]]] = [
            ("put", ["orders/1", BAD]),
            ("batch", [[["put", "free", b""], ["put", "orders/1", BAD]]]),
            ("txn", [[], [["put", "orders/1", BAD]]]),
            ("txn", [[], [], [["put", "orders/1", BAD]]]),
        ]
        for name, args in requests:
            with pytest.raises(Vetoed) as refused:
                await client.request(name, args)
            assert (refused.value.rule, refused.value.reason) == ("totals", "no total"), name
        with pytest.raises(Vetoed):
            await client.txn([], [bad])
        assert await stored(client, "orders/1") is None
        assert await stored(client, "free") is None
        assert await client.put("orders/1", GOOD) > 0
        assert await client.put("others/1", BAD) > 0


async def test_every_effect_is_checked() -> None:
    """Rules must know every request that writes user values, events or jobs.

    A new effect has to be added to `OPERATIONS` or listed here as harmless.
    """
    harmless = {"delayed.cancel", "job.cancel", "kv.check"}
    others = {"group.checkpoint", "group.settle", "lease.revoke", "lock.acquire", "lock.release"}
    others |= {"workflow.step", "workflow.spawn", "workflow.restart", "hook.call", "timer.set"}
    others |= {"workflow.call"}
    effects = {name for name, row in REQUESTS.items() if row.effect}
    assert effects - harmless == set(OPERATIONS) - others - {"etcd.txn", "job.define"}


async def test_events_and_jobs_have_rules_of_their_own() -> None:
    """Rules select events by topic pattern and jobs by queue."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="sizes", topics="orders.>", require="size(data.payload) < 3")
        await rule(cluster, name="kinds", queues="mail", require='event.topic == "send"')
        assert await client.publish("orders.new", b"ok") > 0
        assert await client.publish("other.new", b"long enough") > 0
        events = [publish("orders.new", b"ok"), publish("orders.new", b"too long")]
        with pytest.raises(Vetoed, match="sizes"):
            await client.publish_batch(events)
        with pytest.raises(Vetoed, match="sizes"):
            await client.publish_later("orders.new", b"too long", delay="1h")
        with pytest.raises(Vetoed, match="kinds"):
            await client.txn([], [submit("mail", "burn", b"")])
        assert (await client.txn([], [submit("mail", "send", b"")])).succeeded


async def test_a_series_is_refused_one_by_one() -> None:
    """Among puts that are sent together, only the forbidden ones are refused."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **TOTALS)
        await client.put("first", b"")  # opens the session
        outcomes: dict[int, Any] = {}
        for number in range(20):
            value = BAD if number % 5 == 0 else GOOD
            client.request_nowait(
                "put",
                [f"orders/{number:02}", value],
                lambda result, number=number: outcomes.update({number: result}),
            )
        while len(outcomes) < 20:
            await client.get("first")
        refused = [number for number, result in outcomes.items() if isinstance(result, Vetoed)]
        assert sorted(refused) == [0, 5, 10, 15]
        assert await client.count(prefix="orders/") == 16


async def test_the_verdict_is_for_the_revision_that_was_seen() -> None:
    """With a rule that reads the key's current state, only one of many concurrent writers
    succeeds."""
    async with cluster_of(2) as cluster, client_of(cluster) as client:
        await rule(cluster, name="once", keys="locks/", require="data.is_create")
        await client.put("other", b"")
        results: list[Any] = []
        for number in range(20):
            client.request_nowait("put", ["locks/a", b"%d" % number], results.append)
        while len(results) < 20:
            await client.get("other")
        assert sum(isinstance(result, int) for result in results) == 1
        assert all(isinstance(result, int | Vetoed) for result in results)
        entry = await client.get("locks/a")
        assert entry is not None
        assert entry.version == 1


async def test_a_retry_of_an_applied_write_is_not_vetoed() -> None:
    """The rule was added after the write, so the retry gets the original result."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        session = await apply(cluster, "session.open")
        operation = pack(session, 1, "put", ["orders/1", BAD], "test")
        done: list[Any] = []
        cluster.node.submit(operation, done.append)
        await client.put("later", b"")
        await rule(cluster, **TOTALS)
        gate = cluster.servers[0].gate
        gate.submit(operation, done.append)
        gate.submit(pack(session, 2, "put", ["orders/2", BAD], "test"), done.append)
        await client.put("later", b"")
        assert done[0] == done[1]
        assert done[2].code == "vetoed"


async def test_a_node_with_stale_rules_writes_nothing() -> None:
    """The state machine rejects a write that has no verdict, and the client retries."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **TOTALS)
        result = await apply(cluster, "put", "orders/1", BAD)
        assert result.code == "veto_unjudged"
        assert await stored(client, "orders/1") is None
        assert isinstance(await apply(cluster, "put", "orders/1", BAD), tuple)


async def test_modes_and_failures() -> None:
    """`warn` and `audit` allow and count a write. `on_failure` decides if evaluation fails."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **{**TOTALS, "mode": "warn"})
        await rule(cluster, **{**TOTALS, "name": "quiet", "mode": "audit"})
        await rule(cluster, name="open", keys="x", require="json.a", on_failure="allow")
        await rule(cluster, name="closed", keys="y", require="json.a")
        assert await client.put("orders/1", BAD) > 0
        assert await client.put("x", b"no json") > 0
        with pytest.raises(Vetoed, match="the rule cannot be evaluated: there is no json"):
            await client.put("y", b"no json")
        counts = {
            each["name"]: (each["refused"], each["passed"])
            for each in await client.request("veto.list")
        }
        assert counts == {"closed": (1, 0), "open": (0, 0), "quiet": (0, 1), "totals": (0, 1)}
        refusals = [
            event.data[:3]
            for event in (await client.read_events(1)).events
            if event.topic == "hooks.veto.refused"
        ]
        assert refusals == [("totals", "put", "orders/1"), ("closed", "put", "y")]


async def test_a_rule_can_be_overridden() -> None:
    """An authorized client can override a rule, and the reason is logged."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **TOTALS)
        assert await client.breaking_glass("repair").put("orders/1", BAD) > 0
        assert await stored(client, "orders/1") == BAD
        last = (await client.read_events(1)).events[-1]
        assert (last.topic, last.data) == ("hooks.veto.overridden", ("put", "orders/1", "repair"))
        with pytest.raises(Rejected, match="a reason of 1 to 256 bytes"):
            await client.breaking_glass("r" * 257).put("orders/1", BAD)
        with pytest.raises(Rejected, match="that veto rules apply to"):
            await client.request("veto.override", ["why", "session.open", []])


async def test_rules_are_switched_and_removed() -> None:
    """Managing rules is never subject to a veto."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="nothing", operations=["put", "delete"], require="false")
        with pytest.raises(Vetoed):
            await client.put("a", b"")
        assert await client.request("veto.disable", ["nothing"]) is True
        assert await client.put("a", b"") > 0
        assert await client.request("veto.enable", ["nothing"]) is True
        with pytest.raises(Vetoed):
            await client.delete("a")
        assert await client.request("veto.remove", ["nothing"]) is True
        assert await client.delete("a") > 0
        with pytest.raises(Rejected, match="there is no veto rule"):
            await client.request("veto.remove", ["nothing"])


def test_the_active_rule_follows_its_declarations() -> None:
    """Without an operator's rule, the highest version from the configuration files is active."""
    driver = Driver()

    def table(condition: str, version: int = 1) -> dict[str, Any]:
        rule = {"name": "r", "operations": ["put"], "require": condition, "version": version}
        return {key: value for key, value in rule.items() if value != 1}

    def active() -> list[str | None]:
        return [listed.rule.require for listed in listing(driver.machine.connection)]

    driver.do("veto.declare", "a", [table("1 > 0")])
    driver.do("veto.declare", "b", [table("2 > 0", 2)])
    driver.do("veto.define", table("3 > 0", 2))
    assert active() == ["3 > 0"]
    assert driver.do("veto.remove", "r") is True
    assert active() == ["2 > 0"]
    assert [rule.require for rule in driver.machine.states[RuleCache].active.rules] == ["2 > 0"]
    driver.do("veto.declare", "b", [])
    assert active() == ["1 > 0"]
    assert driver.log()[-1].data == ("r", "set", "a")
    driver.do("veto.declare", "a", [])
    assert active() == []


async def test_internal_keys_are_exempt() -> None:
    """Received webhooks and forwarding positions are stored in keys, so a rule on all keys would
    otherwise break both."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="json", operations=["put"], require="json.total > 0")
        assert (await client.txn([], [put("tremula/received/1", b"")])).succeeded
        with pytest.raises(Vetoed):
            await client.txn([], [put("tremula/received/1", b""), put("orders/1", BAD)])


async def test_repairs_that_skip_a_rule_are_reported() -> None:
    """They still succeed. A move to a queue without rules needs no warning."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        job = await client.submit("inbox", "charge", BAD)
        await client.group("g").create("orders.>")
        revision = await client.publish("orders.new", GOOD)
        async with client.group("g").consume(auto_ack=False) as consumer:
            await (await anext(consumer)).dead_letter("invalid")
        await rule(cluster, name="jobs", queues="billing", require="json.total > 0")
        await rule(cluster, name="events", topics="orders.new", require="json.total > 0")
        for queue in ("free", "billing"):
            await client.request("queue.define", [queue])
            assert await job.move(queue)
        assert await client.request("dlq.edit", ["g", revision, BAD])
        assert [each["rules"] for _, each in cluster.node.machine.warnings] == ["jobs", "events"]


async def test_handlers_are_exempt() -> None:
    """A rule must not block a handler that would repair something."""
    async with cluster_of(1) as cluster:
        await rule(cluster, **TOTALS)
        token = secrets.generate_token(bytes)
        cluster.servers[0].admission.trust(token, of_hooks=True)
        async with client_with(cluster, token) as client:
            assert await client.put("orders/1", BAD) > 0
        result = await apply(cluster, "group.checkpoint", "hook.x", "m", [], [[1, [["put", []]]]])
        assert result.code != "veto_unjudged"


async def test_malformed_writes_are_refused() -> None:
    """Malformed arguments are refused and cannot bypass a rule."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **TOTALS)
        for name, args in (("put", [5, b""]), ("batch", [5]), ("put", ["orders/1", "text"])):
            with pytest.raises((Malformed, Rejected)):
                await client.request(name, args)
