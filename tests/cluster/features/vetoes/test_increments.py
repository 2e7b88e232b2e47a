"""Tests that veto rules see the value that an increment writes."""

from pathlib import Path
from typing import Any

import pytest
import trio

from tests.cluster.client_cluster import client_of, cluster_of
from tests.cluster.features.vetoes.rules import rule, stored
from tests.harness.cli_node import running_node
from tremula.client import TrioClient
from tremula.client.blocking import open_client
from tremula.effects import Effect, compare, delete, increment, put, txn
from tremula.errors import Rejected, Vetoed

pytestmark = pytest.mark.idle_clock

IN_STOCK = {"name": "stock", "keys": "stock", "require": "json >= 0", "reason": "sold out"}
MAYBE_REFILL = txn([compare("open", "exists", "=", True)], [put("stock", 100)])


async def acknowledge(client: TrioClient, mode: str, units: list[list[Effect]]) -> list[str]:
    """Complete one event with each list of effects, all at once, and return the error codes."""
    group = client.group("g")
    await group.create("work", start="earliest", mode=mode)
    for _ in units:
        await client.publish("work", b"")
    codes = [""] * len(units)

    async def complete(number: int, delivery: Any) -> None:
        try:
            await delivery.ack(units[number])
        except Rejected as error:
            codes[number] = error.code

    async with group.consume(auto_ack=False) as deliveries:
        received = [await anext(deliveries) for _ in units]
        async with trio.open_nursery() as nursery:
            for number, delivery in enumerate(received):
                nursery.start_soon(complete, number, delivery)
    return codes


@pytest.mark.parametrize("check", [{"require": "json >= 0"}, {"schema": {"minimum": 0}}])
async def test_a_rule_sees_each_sum_of_a_request(check: dict[str, Any]) -> None:
    """Earlier items count, and the branches of a transaction do not see each other."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="stock", keys="stock", **check)
        await client.put("stock", 3)
        take = increment("stock", -2)
        for effects in (
            [increment("stock", -4)],
            [take, take],
            [take, take, increment("stock", 9)],
            [put("stock", 1), take],
            [delete("stock"), take],
        ):
            with pytest.raises(Vetoed):
                await client.batch(effects)
        with pytest.raises(Vetoed):
            await client.txn([], [put("stock", 9)], [take, take])
        assert (await client.txn([], [take], [take])).succeeded
        with pytest.raises(Vetoed):
            await client.request(*take)
        await client.batch([increment("stock", 3), take, take])
        assert await stored(client, "stock") == b"0"


async def test_concurrent_clients_take_exactly_the_stock() -> None:
    """A verdict on a value that has changed meanwhile does not count."""
    async with cluster_of(2) as cluster, client_of(cluster) as client:
        await rule(cluster, **IN_STOCK)
        await client.put("stock", 20)
        left: list[int] = []

        async def take() -> None:
            try:
                left.append(int((await client.request(*increment("stock", -1)))[1]))
            except Vetoed:
                return

        async with trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(take)
        assert sorted(left) == list(range(20))


async def test_a_rule_sees_the_expiry_that_the_key_keeps() -> None:
    """A value that is no counter is left for apply to reject."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="expiring", operations=["put"], require="data.expires_ms != null")
        await client.batch([put("a", 1, ttl="1h"), increment("a"), put("b", "x", ttl="1h")])
        await client.request(*increment("a"))
        with pytest.raises(Vetoed):
            await client.request(*increment("missing"))
        with pytest.raises(Rejected, match="not a decimal integer"):
            await client.request(*increment("b"))


@pytest.mark.parametrize("mode", ["partitioned", "competing"])
async def test_rejected_effects_of_an_earlier_event_do_not_count(mode: str) -> None:
    """The refill passes the rule, and only apply finds that its condition fails."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **IN_STOCK)
        await client.put("stock", 2)
        refill = [increment("stock", 100), delete("missing", expected_revision=1)]
        codes = await acknowledge(client, mode, [refill, *[[increment("stock", -1)]] * 4])
        assert sorted(codes) == ["", "", "revision_mismatch", "vetoed", "vetoed"]
        assert await stored(client, "stock") == b"0"


async def test_a_sum_that_cannot_be_known_is_refused() -> None:
    """`on_failure` does not change that."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **IN_STOCK, on_failure="allow")
        take = increment("stock", -1)
        assert await acknowledge(client, "competing", [[MAYBE_REFILL, take]]) == ["vetoed"]
        assert await stored(client, "stock") is None


async def test_only_enforced_rules_that_read_the_value_need_the_sum() -> None:
    """Other rules still see such an increment."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **IN_STOCK, mode="audit")
        await rule(cluster, name="twice", keys="stock/", require="data.version < 2")
        maybe_put = txn([compare("open", "exists", "=", True)], [put("stock/a", 1)])
        units = [[MAYBE_REFILL, increment("stock", -1)], [maybe_put, increment("stock/a")]]
        assert await acknowledge(client, "competing", units) == ["", "vetoed"]
        assert await stored(client, "stock") == b"-1"


CLAMP = """
from tremula import hook, put

@hook()
def clamp(context):
    return put(context.key, min(context.content(), 10))
"""
CONFIG = """
[hooks]
modules = ["clamping"]

[[hooks.veto]]
name = "clamp"
keys = "level"
handler_id = "clamp"
transform = true
timeout = "2s"
"""


@pytest.mark.slow
def test_code_sees_the_sum_but_cannot_rewrite_it(tmp_path: Path) -> None:
    """Neither a put that it may rewrite nor a schedule gets an increment past it."""
    (tmp_path / "clamping.py").write_text(CLAMP)
    with running_node(tmp_path, CONFIG) as address, open_client(address) as client:
        client.batch([increment("level", 4), increment("level", 6)])
        with pytest.raises(Vetoed, match="cannot rewrite"):
            client.batch([increment("level")])
        with pytest.raises(Vetoed, match="may rewrite an earlier put"):
            client.batch([put("level", 100), increment("level", -95)])
        timing = {"when": "1h"}
        with pytest.raises(Vetoed, match="a schedule applies it later"):
            client.request("schedule.add", ["s", timing, [increment("level", 0).to_wire()], None])
        client.request("schedule.add", ["s", timing, [increment("runs").to_wire()], None])
        client.request("schedule.run", ["s", None, None])
        assert [entry.value for entry in client.range(prefix="").entries] == [b"10", b"1"]


async def test_a_rule_sees_the_expiry_that_a_key_keeps() -> None:
    """The TTL of such a write counts only for a new key."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.put("s/permanent", 1)
        await rule(cluster, name="expires", keys="s/", require="data.expires_ms != null")
        await client.increment("s/new", ttl="1h")
        for _ in range(2):
            await client.put("s/new", "text", keep_ttl=True)
        for effect in (
            put("s/missing", 1, keep_ttl=True),
            put("s/permanent", 1, ttl="1h", keep_ttl=True),
            increment("s/permanent", ttl="1h"),
        ):
            with pytest.raises(Vetoed):
                await client.request(*effect)
