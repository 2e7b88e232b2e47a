"""The role of certificates that have no entry of their own: state machine and admission."""

from typing import Any

import pytest

from cluster.core.machine.access import state as access_state
from cluster.core.machine.access.grants import Grant
from cluster.core.node.token_findings import certificate_role_finding
from cluster.core.server.admission import Credentials, Rights
from tests.cluster.client_cluster import cluster_of
from tests.cluster.tokens import apply, token_with
from tests.harness.entries import Driver
from tests.rejections import rejection_code

pytestmark = pytest.mark.idle_clock


@pytest.mark.parametrize("role", [None, "", 1, ["admin"], "a b", "x" * 10_000, "admn"])
def test_only_an_existing_role_can_be_set(role: Any) -> None:
    """A refused request leaves the default, admin."""
    driver = Driver()
    assert rejection_code(driver.do("certificate_role.set", role)) in ("malformed", "unknown_role")
    assert access_state.certificate_role(driver.machine.connection) == "admin"


def test_the_default_role_cannot_be_removed() -> None:
    """It can be removed once certificates have another one."""
    driver = Driver()
    driver.do("access.role", "support", ["observe"])
    assert driver.do("certificate_role.set", "support") is True
    assert driver.do("certificate_role.set", "support") is False
    assert rejection_code(driver.do("role.remove", "support")) == "role_in_use"
    driver.do("certificate_role.set", "none")
    assert driver.do("role.remove", "support") is True


def test_doctor_warns_whenever_certificates_are_admins() -> None:
    """A custom role with the grant `admin` counts too."""
    driver = Driver()
    driver.do("access.role", "root", ["admin"])
    levels = {"admin": "warning", "reader": "ok", "root": "warning", "none": "ok"}
    for role, level in levels.items():
        driver.do("certificate_role.set", role)
        assert certificate_role_finding(driver.machine).level == level


async def test_the_role_applies_only_to_certificates_without_an_entry_or_token() -> None:
    """Entries and tokens replace the default role, and `for_others` never adds rights."""
    async with cluster_of(1) as cluster:
        rights = cluster.servers[0].admission.rights
        await apply(cluster, "access.role", "support", ["observe"])
        await apply(cluster, "certificate_role.set", "support")
        assert rights(Credentials("ann")) == Rights("ann", (Grant("observe"),))
        await apply(cluster, "access.role", "support", ["handlers"])
        assert rights(Credentials("ann")) == Rights("ann", (Grant("handlers"),))
        await apply(cluster, "access.role", "none", ["admin"])
        await apply(cluster, "certificate_role.set", "none")
        assert rights(Credentials("ann")) is None
        assert rights(Credentials("ann", for_others=True)) is None
        token = await token_with(cluster, "keys.read:")
        assert rights(Credentials("ann", token)) == Rights("token:t", (Grant("keys.read"),))
        assert rights(Credentials("t")) is None, "a token's entry is not a certificate's"
        await apply(cluster, "access.create", "ann", None, None, ["observe"], [], 0)
        assert rights(Credentials("ann")) == Rights("ann", (Grant("observe"),))
        assert await apply(cluster, "role.remove", "none") is True
