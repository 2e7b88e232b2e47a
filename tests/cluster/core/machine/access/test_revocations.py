"""Revoked certificates: state machine and admission."""

from typing import Any

import pytest

from cluster.core.machine.access import revocations
from cluster.core.server.admission import Credentials
from tests.cluster.client_cluster import cluster_of
from tests.cluster.core.machine.access.tickets import LATER_MS, ticket_of
from tests.cluster.tokens import apply, token_with
from tests.harness.entries import Driver
from tests.rejections import rejection_code

pytestmark = pytest.mark.idle_clock

KEY, OTHER_KEY = "5e" * 32, "6f" * 32


@pytest.mark.parametrize(
    "arguments", [(None, KEY), ("x" * 257, KEY), ("a", ""), ("a", KEY.upper()), ("a", f"{KEY}\n")]
)
def test_a_malformed_revocation_is_rejected(arguments: Any) -> None:
    """A key id has one spelling, so that a revocation cannot miss its certificate."""
    assert rejection_code(Driver().do("certificate.revoke", *arguments)) == "malformed"


def test_a_revocation_invalidates_requests_checked_before_it() -> None:
    """It changes the fingerprint of every principal, because any token may come with the key."""
    driver = Driver()
    before = driver.machine.fingerprints["token:t"]
    assert [driver.do("certificate.revoke", "ann", KEY) for _ in range(2)] == [True, False]
    assert driver.machine.fingerprints["token:t"] != before
    assert [row["name"] for row in revocations.page(driver.machine.connection, "")] == ["ann"]
    assert revocations.page(driver.machine.connection, KEY) == []


async def test_nothing_works_with_a_revoked_certificate() -> None:
    """That includes a token and an earlier ticket. Another key with the same name works."""
    async with cluster_of(1) as cluster:
        rights = cluster.servers[0].admission.rights
        ann, token = Credentials("ann", key_id=KEY), await token_with(cluster, "admin")
        ticket = await ticket_of(cluster, ann, LATER_MS)
        uses = [ann, ann._replace(token=token), ann._replace(token=token, for_others=True), ticket]
        assert all(map(rights, uses))
        await apply(cluster, "certificate.revoke", "ann", KEY)
        assert not any(map(rights, uses))
        assert rights(ann._replace(key_id=OTHER_KEY))
