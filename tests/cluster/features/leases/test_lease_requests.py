"""Leases at the client port: grants, veto rules, and clients without `reads_leases`."""

from typing import Any

import pytest

from cluster.core.server.key_rows import without_leases
from tests.cluster.client_cluster import client_of, cluster_of, outcome_of
from tests.cluster.core.access.tenants import NEVER
from tests.cluster.features.vetoes.rules import rule
from tests.cluster.tokens import apply, client_with, token_with
from tremula.errors import Forbidden, Vetoed

pytestmark = pytest.mark.idle_clock

HOUR_MS = 3_600_000
OWN, FOREIGN, MIXED, UNKNOWN = 1, 2, 3, 4


def uses_of(lease: int) -> list[list[Any]]:
    """Return each way to use a lease. The last one revokes it."""
    put = ["put", "a/new", b"v", None, None, lease]
    return [put, ["txn", [], [], [put]], ["lease.renew", [lease]], ["lease.revoke", lease]]


@pytest.mark.parametrize(
    ("grant", "lease", "missing"),
    [
        ("leases.use", OWN, None),
        ("leases.use", UNKNOWN, None),
        ("leases.use", FOREIGN, "leases.manage"),
        ("leases.use", MIXED, "keys.write:"),
        ("leases.manage", FOREIGN, None),
        ("leases.manage", MIXED, "keys.write:"),
    ],
)
async def test_using_a_lease_needs_its_ownership_and_its_keys(
    grant: str, lease: int, missing: str | None
) -> None:
    """A denial does not name the key that is outside the grants."""
    async with cluster_of(1) as cluster:
        token = await token_with(cluster, grant, "keys.write:c/", "keys.write:a/", "keys.write:a/1")
        async with client_with(cluster, token) as client:
            for each in OWN, MIXED:
                await client.request("lease.grant", [HOUR_MS, each])
            await apply(cluster, "lease.grant", HOUR_MS, FOREIGN)
            for each in OWN, FOREIGN, MIXED:
                for prefix in "abc" if each == MIXED else "ac":
                    await apply(cluster, "put", f"{prefix}/{each}", b"", None, None, each)
            for call in uses_of(lease):
                outcome = await outcome_of(client, *call)
                assert (outcome.grant if isinstance(outcome, Forbidden) else None) == missing, call


@pytest.mark.parametrize("grant", ["leases.use", "leases.manage"])
async def test_a_schedule_that_names_a_lease_needs_to_manage_leases(grant: str) -> None:
    """The id may belong to another owner when the schedule fires."""
    async with cluster_of(1) as cluster:
        token = await token_with(cluster, grant, "keys.write:a", "schedules.write:*")
        async with client_with(cluster, token) as client:
            effects = [["put", ["a", b"", None, None, UNKNOWN]]]
            outcome = await outcome_of(client, "schedule.add", "s", NEVER, effects)
            missing = outcome.grant if isinstance(outcome, Forbidden) else None
            assert missing == ("leases.manage" if grant == "leases.use" else None)


@pytest.mark.parametrize("grant", ["leases.use", "leases.read"])
async def test_a_lease_shows_only_readable_keys(grant: str) -> None:
    """Listing leases and showing another owner's need `leases.read`."""
    async with cluster_of(1) as cluster:
        await apply(cluster, "lease.grant", HOUR_MS, FOREIGN)
        async with client_with(cluster, await token_with(cluster, grant, "keys.read:a")) as client:
            granted = await outcome_of(client, "lease.grant", HOUR_MS, OWN)
            lease = OWN if granted == OWN else FOREIGN
            assert (lease == OWN) == (grant == "leases.use")
            for key in "ab":
                await apply(cluster, "put", key, b"", None, None, lease)
            shown = await client.request("lease.get", [lease])
            assert (shown["keys"], shown["key_count"]) == (["a"], 2)
            assert await client.request("lease.get", [UNKNOWN]) is None
            for call in ["lease.get", FOREIGN], ["lease.list"]:
                assert isinstance(await outcome_of(client, *call), Forbidden) == (lease == OWN)


async def test_leases_are_listed_in_pages_and_renewed_without_a_session() -> None:
    """A page ends at its limit."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        for each in 3, 1, 2:
            await apply(cluster, "lease.grant", HOUR_MS, each)
        assert await client.request("lease.renew", [[1, 4]]) == [4]
        assert cluster.node.machine.sessions_count == 0
        pages = [await client.request("lease.list", [after, 2]) for after in (None, 2)]
        found = [([each["id"] for each in leases], more) for leases, more in pages]
        assert found == [([1, 2], True), ([3], False)]


async def test_veto_rules_see_leased_puts_as_expiring_and_revocations_as_deletes() -> None:
    """So a lease is no way around a rule that keeps keys."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="permanent", keys="a", require="data.expires_ms == null")
        only_plain = 'data.reason != "lease_revoked"'
        await rule(cluster, name="kept", keys="b", operations=["delete"], require=only_plain)
        lease = await client.request("lease.grant", [HOUR_MS])
        await client.request("put", ["b", b"", None, None, lease])
        for call in ["put", "a", b"", None, None, lease], ["lease.revoke", lease]:
            assert isinstance(await outcome_of(client, *call), Vetoed)
        await client.delete("b")
        assert await client.request("lease.revoke", [lease]) == 0


async def test_a_vetoed_revocation_can_be_overridden() -> None:
    """The override still needs the grants of the revocation."""
    async with cluster_of(1) as cluster:
        await rule(cluster, name="kept", keys="a", operations=["delete"], require="false")
        token = await token_with(cluster, "leases.use", "keys.write:a", "vetoes.override")
        await apply(cluster, "lease.grant", HOUR_MS, FOREIGN)
        async with client_with(cluster, token) as client:
            await client.put("a", b"", lease=await client.leases.grant("1h", id=OWN))
            leases = client.breaking_glass("repair").leases
            assert await leases.revoke(OWN) == 1
            with pytest.raises(Forbidden, match=r"leases\.manage"):
                await leases.revoke(FOREIGN)


def test_older_clients_get_rows_of_six_items() -> None:
    """Other results of a transaction stay as they are."""
    old = ["k", b"v", 1, 1, 1, None]
    new = [*old, 7]
    assert without_leases("get", new) == old
    assert without_leases("range", ([new], False, 1)) == [[old], False, 1]
    others = [3, None, [4, True]]
    found = without_leases("txn", [True, [new, [[new], False], *others]])
    assert found == [True, [old, [[old], False], *others]]
