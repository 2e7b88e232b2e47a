"""Verdicts of a node whose state is behind the log: a refusal is as linearizable as a success."""

from typing import Any

import pytest
import trio

from cluster.features.vetoes.evaluation import Rules, VetoVerdict
from cluster.features.vetoes.gate import OwnRules
from cluster.features.vetoes.proposed_changes import ProposedItem, effects_of
from hooks.vetoes.state import listing
from tests.cluster.client_cluster import Cluster, client_of, cluster_of
from tests.cluster.features.vetoes.rules import rule, stored
from tests.cluster.features.vetoes.stale_state import commit_elsewhere, through_gate
from tests.cluster.tokens import apply
from tests.harness.waiting import until
from tremula.effects import delete, put
from tremula.errors import Malformed, Vetoed
from tremula.values.rejection import Rejection

pytestmark = pytest.mark.idle_clock

ONCE = {"name": "r", "keys": "k", "require": "data.is_create"}
NEVER = {"name": "r", "operations": ["put", "delete", "publish", "job", "member"]}
PUT = ["put", "k", b"new"]
PUTS = [("put", PUT[1:]), ("batch", [[PUT]]), ("txn", [[], [PUT]]), ("txn", [[], [], [PUT]])]
CHANGES = [
    ("veto.remove", "r"),
    ("veto.disable", "r"),
    ("veto.define", {**NEVER, "require": "true"}),
    ("veto.define", {**NEVER, "require": "false", "mode": "warn"}),
]


def counts(cluster: Cluster) -> list[tuple[int, int]]:
    """Return how often each rule refused, and how often it only objected."""
    return [(each.refused, each.passed) for each in listing(cluster.node.machine.connection)]


@pytest.mark.parametrize(("name", "args"), PUTS)
async def test_a_key_that_was_deleted_meanwhile_can_be_created(name: str, args: list[Any]) -> None:
    """The outdated refusal is not counted either."""
    async with cluster_of(1) as cluster:
        await apply(cluster, "put", "k", b"old")
        await rule(cluster, **ONCE)
        commit_elsewhere(cluster, "delete", "k")
        assert not isinstance(await through_gate(cluster, name, args), Rejection)
        assert counts(cluster) == [(0, 0)]


@pytest.mark.parametrize("require", ["false", "json.absent"])
@pytest.mark.parametrize("change", CHANGES, ids=range(len(CHANGES)))
async def test_a_rule_that_changed_meanwhile_refuses_nothing(change: Any, require: str) -> None:
    """This holds for any request, whether the old rule was false or could not be evaluated."""
    requests = [
        *PUTS,
        ("delete", ["k"]),
        ("publish", ["t", None, b""]),
        ("job.submit", ["q", "name", b""]),
    ]
    for name, args in requests:
        async with cluster_of(1) as cluster:
            await rule(cluster, **NEVER, require=require)
            commit_elsewhere(cluster, *change)
            assert not isinstance(await through_gate(cluster, name, args), Rejection), name


async def test_a_refusal_stands_while_other_keys_of_the_request_change() -> None:
    """The refusal is decided in one round."""
    async with cluster_of(1) as cluster:
        await apply(cluster, "put", "k", b"old")
        await rule(cluster, **ONCE)
        commit_elsewhere(cluster, "put", "k2", b"")
        before = cluster.node.request_count
        result = await through_gate(cluster, "batch", [[["put", "k2", b""], PUT]])
        assert (result.code, cluster.node.request_count - before) == ("vetoed", 1)


@pytest.mark.parametrize("change", CHANGES, ids=range(len(CHANGES)))
async def test_schedules_and_members_are_not_refused_by_an_outdated_rule(change: Any) -> None:
    """Their refusals go through the log as well, and their warnings are counted."""
    async with cluster_of(1) as cluster:
        effects = list(effects_of([["put", ["k", b""]]], cluster.node.machine))
        gate = cluster.servers[0].gate
        for items in (effects, [ProposedItem("member", "d", ["d", "d:1"], [])]):
            await apply(cluster, "veto.remove", "r")
            await rule(cluster, **NEVER, require="false")
            with pytest.raises(Vetoed):
                await gate.evaluate_action(items, "test")
            commit_elsewhere(cluster, *change)
            await gate.evaluate_action(items, "test")
            assert counts(cluster) in ([], [(1, "mode" in change[1])])


async def test_an_action_does_not_pass_a_rule_that_the_node_has_not_applied() -> None:
    """This also holds for the cluster's first rule."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        cluster.node.gate = cluster.servers[0].gate
        cluster.node.held = True
        commit_elsewhere(cluster, "veto.define", {**NEVER, "require": "false"})

        async def catch_up() -> None:
            await until(lambda: cluster.node.barriers)
            cluster.node.release()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(catch_up)
            with pytest.raises(Vetoed):
                await client.request("member.add", ["d", "127.0.0.1:1"])


async def test_all_rules_see_the_same_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    """A key that changes while code is called is evaluated again by the conditions too."""
    async with cluster_of(1) as cluster:
        await rule(cluster, **ONCE)
        await rule(cluster, name="code", keys="k", ask="checks")

        async def ask(
            own: OwnRules, rules: Rules, verdict: VetoVerdict, transforms: bool = False
        ) -> None:
            if not transforms:
                await apply(cluster, "veto.override", "race", "put", ["k", b"first"])
                verdict.delivery_of(verdict.items[0], reads_key=True)

        monkeypatch.setattr(OwnRules, "call_rules", ask)
        assert (await through_gate(cluster, "put", ["k", b"second"])).code == "vetoed"


async def test_rules_see_the_present_time_on_an_idle_cluster() -> None:
    """The clock of an idle cluster still shows the time of its last entry."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="r", keys="k", require="event.time_ms > 1600000000000")
        assert cluster.node.machine.wall_ms < 1_000
        assert await client.put("k", b"") > 0


@pytest.mark.parametrize("with_code", [False, True])
@pytest.mark.parametrize(
    ("units", "value"),
    [
        ([[delete("k")], [put("k", b"new")]], b"old"),
        ([[put("k2", b"1"), put("k", b"")], [put("k2", b"2")]], b"2"),
        ([[put("k2", b"1"), ["txn", [[], [["put", "k2", b"2"]]]]]], None),
        ([[["txn", [[], [["put", "k2", b"1"]]]]], [put("k2", b"2")]], b"1"),
    ],
)
async def test_effects_see_only_what_is_written_before_them(
    units: list[list[Any]], value: bytes | None, with_code: bool
) -> None:
    """They see earlier transactions, and they do not see the effects of a refused event."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.put("k", b"old")
        await rule(cluster, **ONCE)
        await rule(cluster, name="kept", operations=["delete"], require="false")
        if with_code:
            await rule(cluster, name="code", keys="k", ask="checks", on_failure="allow")
        group = client.group("g")
        await group.create("work", start="earliest", mode="competing")
        revisions = [await client.publish("work", b"") for _ in units]
        await client.request("group.join", ["g", "m", 60_000])
        token, *_ = await client.request("group.fetch", ["g", "m", 10, 1_000])
        effects = [
            [revision, [each if isinstance(each, list) else each.to_wire() for each in unit]]
            for revision, unit in zip(revisions, units, strict=True)
        ]
        answers = [[revision, token, "ack", None] for revision in revisions]
        await client.request("group.settle", ["g", "m", answers, effects])
        assert await stored(client, "k" if value == b"old" else "k2") == value


async def test_a_malformed_put_does_not_fail_its_series() -> None:
    """An argument of the wrong type also never reaches a rule."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **ONCE)
        await client.put("session", b"")
        calls = [["k0", b""], ["k1", b""], ["k2", "text"], ["k3"], ["k4", b"", "1h"], ["k5", b""]]
        results: dict[str, Any] = {}
        for call in calls:
            client.request_nowait("put", call, lambda got, key=call[0]: results.update({key: got}))
        await until(lambda: len(results) == len(calls))
        assert [key for key, got in sorted(results.items()) if isinstance(got, Malformed)] == [
            "k2", "k3", "k4",
        ]  # fmt: skip
        assert await client.count(prefix="k") == 3
