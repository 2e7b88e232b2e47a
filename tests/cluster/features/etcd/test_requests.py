"""etcd's requests at the client port: pages, grants, veto rules, quotas and the disk reserve."""

from typing import Any

import pytest

from cluster.core.config.server_limits import ServerLimits
from cluster.core.machine.growth import additions
from cluster.features.etcd import queries, ranges
from tests.cluster.client_cluster import client_of, outcome_of
from tests.cluster.features.etcd.history_node import etcd_cluster
from tests.cluster.features.etcd.model import put
from tests.cluster.features.vetoes.rules import rule
from tests.cluster.features.vetoes.stale_state import commit_elsewhere, through_gate
from tests.cluster.tokens import apply, client_with, token_with
from tremula.errors import Forbidden, QuotaExceeded, Vetoed
from tremula.values.rejection import Rejection

pytestmark = pytest.mark.idle_clock

DELETE_ALL = ["delete", b"\0", b"\0", False]


@pytest.mark.parametrize("sort", ["key", "version", "create", "mod", "value"])
async def test_a_long_range_is_not_scanned_for_each_page(
    sort: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Twice the keys take about twice SQLite's steps, also while they change between pages."""
    steps: list[int] = []
    scans: list[int] = []

    def count_step() -> bool:
        steps[-1] += 1
        return False

    def read_order(connection: Any, *arguments: Any, read: Any = ranges.read_order) -> Any:
        connection.set_progress_handler(count_step, 100)
        order = read(connection, *arguments)
        connection.set_progress_handler(None)
        scans.append(len(order))
        return order

    monkeypatch.setattr(ranges, "read_order", read_order)
    monkeypatch.setattr(queries, "PASSED_ROWS_MAX", 20)
    async with etcd_cluster(ServerLimits(page_rows_max=9)) as cluster, client_of(cluster) as client:
        for count in 200, 400:
            steps.append(0)
            names = [f"k{number:03}" for number in range(count)]
            await apply(cluster, "batch", [["put", name, name.encode()] for name in names])
            options, found = {"sort": sort, "revision": cluster.node.machine.revision}, []
            await apply(cluster, "batch", [["put", name, b""] for name in names[::2]])
            while options:
                _, _, rows, _, _, options = await client.request(
                    "etcd.range", [b"k", b"l", options]
                )
                found += [row[1].decode() for row in rows]
                await apply(cluster, "delete", names[-len(found)])
            assert found == names
            await apply(cluster, "etcd.txn", [], [DELETE_ALL])
    assert steps[1] < 3 * steps[0]
    assert len(scans) == (4 if sort == "key" else 2)  # the index orders a first page by key


@pytest.mark.parametrize("rows_max", [1, 5_000], ids=["thread", "loop"])
async def test_pages_stay_at_one_revision(rows_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Changes between two pages are not seen."""
    monkeypatch.setattr(queries, "PASSED_ROWS_MAX", rows_max)
    async with etcd_cluster(ServerLimits(page_rows_max=3)) as cluster, client_of(cluster) as client:
        names = [f"k{n}" for n in range(5)]
        await apply(cluster, "batch", [["put", name, b"v"] for name in names])
        _, _, first, more, count, options = await client.request("etcd.range", [b"k", b"l"])
        assert (len(first), more, count) == (3, True, 5)
        await client.request("etcd.txn", [[], [DELETE_ALL]])
        page = await client.request("etcd.range", [b"k", b"l", options, "local"])
        assert [row[0].decode() for row in [*first, *page[2]]] == names
        assert (page[3], page[5]) == (False, None)
        for after in b"\0", b"a", b"z":  # a made-up position never leaves the range
            for descending in True, False:
                forged = options | {"after": after, "descending": descending}
                page = await client.request("etcd.range", [b"k1", b"k2", forged])
                assert {row[0] for row in page[2]} <= {b"k1"}


async def test_every_part_of_a_request_needs_its_grant() -> None:
    """Returning a previous value is a read, and bounds need not be UTF-8."""
    inside, end = "¿".encode(), b"\xc2\xc0"
    cases: list[tuple[Any, str | None]] = [
        (["put", b"w/a", b"", 0, False], None),
        (["put", b"w/a", b"", 0, True], "keys.read:w/a"),
        (["put", b"w/a", b"", 5, False], "leases.use"),
        (["delete", b"w/", b"w0", False], None),
        (["delete", b"w/", b"w0\0", False], "keys.write:w/"),
        (["delete", b"w/", b"\0", False], "keys.write:w/"),
        (["range", inside, end, None], None),
        (["range", inside, inside + b"\xff", None], None),
        (["range", inside, b"\xc3", None], "keys.read:¿"),
        (["range", b"\xc2", end, None], "keys.read:"),
        (["txn", [[b"w/a", b"", "version", "=", 0]], [], []], "keys.read:w/a"),
        (["txn", [], [], [["put", inside, b"", 0, False]]], "keys.write:¿"),
    ]
    async with etcd_cluster() as cluster:
        token = await token_with(cluster, "keys.write:w/", "keys.read:¿")
        async with client_with(cluster, token) as client:
            calls = [(("etcd.txn", [], [item]), missing) for item, missing in cases]
            calls += [(("etcd.range", *item[1:]), m) for item, m in cases if item[0] == "range"]
            for call, missing in [*calls, (("etcd.compact", 1), "keys.write:")]:
                outcome = await outcome_of(client, *call)
                assert (outcome.grant if isinstance(outcome, Forbidden) else None) == missing, call


async def test_veto_rules_see_each_key_and_kept_values() -> None:
    """A branch that does not run counts too, as in a native transaction."""
    async with etcd_cluster() as cluster, client_of(cluster) as client:
        await apply(cluster, "batch", [["put", "a/kept", b"bad"], ["put", "b", b""]])
        await rule(cluster, name="kept", keys="a/", operations=["delete"], require="false")
        await rule(cluster, name="good", keys="a/", require='data.value == "good"')
        for item in DELETE_ALL, put(b"a/kept", None), ["txn", [], [], [put(b"a/new", b"bad")]]:
            assert isinstance(await outcome_of(client, "etcd.txn", [], [item]), Vetoed), item
        allowed = [put(b"a/kept", b"good", None), ["delete", b"b", b"c", False]]
        assert (await client.request("etcd.txn", [[], allowed]))[2]


async def test_veto_rules_see_the_expiry_that_a_put_keeps() -> None:
    """A TTL keeps its time of expiry, and a lease may end at any time."""
    async with etcd_cluster() as cluster, client_of(cluster) as client:
        await client.put("ttl", b"", ttl="10m")
        await client.put("leased", b"", lease=await client.leases.grant(ttl="10m"))
        await client.put("plain", b"")
        row = cluster.node.machine.get("ttl")
        assert row is not None
        await rule(cluster, name="expires", operations=["put"], require="data.expires_ms != null")
        await rule(cluster, name="same", keys="ttl", require=f"data.expires_ms == {row.expires_ms}")
        for key in b"ttl", b"leased", b"plain":
            outcome = await outcome_of(client, "etcd.txn", [], [put(key, b"new", None)])
            assert isinstance(outcome, Vetoed) is (key == b"plain"), (key, outcome)


async def test_the_status_needs_no_grant_and_names_no_member() -> None:
    """As in etcd: kube-apiserver reads it with grants for its own keys only."""
    async with etcd_cluster() as cluster:
        token = await token_with(cluster, "webhooks.read:acme")
        async with client_with(cluster, token) as client:
            status = await client.request("etcd.status")
    assert {type(each) for each in status.values()} == {int}


@pytest.mark.parametrize(("key", "item"), [("a/new", DELETE_ALL), ("a/old", put(b"a/old", None))])
async def test_a_change_after_the_verdict_is_evaluated_too(key: str, item: Any) -> None:
    """A new key in a deleted range, or a new value that a put keeps."""
    async with etcd_cluster() as cluster:
        await apply(cluster, "put", "a/old", b"good")
        await rule(cluster, name="kept", keys="a/new", operations=["delete"], require="false")
        await rule(cluster, name="good", keys="a/old", require='data.value == "good"')
        commit_elsewhere(cluster, "veto.override", "why", "put", [key, b"bad"])
        result = await through_gate(cluster, "etcd.txn", [[], [item]])
        assert isinstance(result, Rejection)
        assert result.code == "vetoed"


async def test_a_quota_counts_the_puts_that_were_applied() -> None:
    """Deletes are free, and pass on a full disk too."""
    large = put(b"k", bytes(6_000))
    async with etcd_cluster() as cluster:
        token = await token_with(cluster, "keys.write:", "keys.read:")
        assert not isinstance(
            await apply(cluster, "access.change", "t", None, None, None, 10_000), Rejection
        )
        async with client_with(cluster, token) as client:
            calls = [[["txn", [], [put(b"k")], [large]]], [large], [large], [DELETE_ALL]]
            outcomes = [await outcome_of(client, "etcd.txn", [], items) for items in calls]
            assert [isinstance(each, QuotaExceeded) for each in outcomes] == [0, 0, 1, 0]
    assert [len([*additions("etcd.txn", [[], items])]) for items in calls] == [2, 1, 1, 0]


async def test_a_subscriber_continues_across_a_raised_revision() -> None:
    """The gap is no loss of events."""
    async with (
        etcd_cluster() as cluster,
        client_of(cluster) as client,
        client.subscribe("hooks.kv.>") as events,
    ):
        before = await client.put("a", b"")
        assert (await client.request("etcd.raise_revision", [1_000]))[0] == 1_001
        await client.request("etcd.txn", [[], [put(b"b")]])
        assert [(await anext(events)).revision for _ in "ab"] == [before, 1_002]
