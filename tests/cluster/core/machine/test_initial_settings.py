"""`cluster.initialize` changes only a new cluster, and only once."""

from typing import Any

import pytest

from cluster.core.config.initial import TOKEN_NAME
from cluster.core.machine import operations
from cluster.core.machine.access import state as access
from cluster.core.machine.initial_settings import OPERATION
from pubsub import retention_rules
from tests.harness.entries import Driver
from tremula.events.event import SYSTEM_NODE_STARTED
from tremula.values.rejection import Rejection

SETTINGS = (["admin"], "none", 1000, 4096)
TOKEN_HASH = f"{'i' * 11}:sha256:{'ab' * 32}"


def test_settings_apply_once_and_invalidate_earlier_rights() -> None:
    """Of two proposals in one entry, only the first has an effect."""
    driver = Driver()
    driver.no_op("a", ["a"], [])
    fingerprints = driver.machine.fingerprints
    packed = operations.pack(0, 0, OPERATION, SETTINGS)
    assert driver.entry(packed, packed).results == [True, False]
    assert driver.machine.fingerprints is not fingerprints
    assert access.certificate_role(driver.connection) == "none"
    (row,) = access.scan(driver.connection)
    assert (row.name, row.roles, row.expires_ms) == ("admin", ("admin",), None)
    rule, cap = retention_rules.listing(driver.connection)
    assert (rule["pattern"], rule["max_age_ms"], cap["max_bytes"]) == (">", 1000, 4096)
    assert [action for _, action, _ in driver.audit_changes()] == [OPERATION]


def test_a_late_proposal_does_not_undo_the_operators_changes() -> None:
    """A deleted retention rule stays deleted."""
    driver = Driver()
    driver.do(OPERATION, *SETTINGS)
    driver.do("retention.delete", ">")
    before = driver.rows()
    assert driver.do(OPERATION, *SETTINGS) is False
    assert driver.rows() == before


def test_the_first_token_is_created_only_once() -> None:
    """A revoked token stays revoked."""
    driver = Driver()
    assert driver.do(OPERATION, *SETTINGS, TOKEN_HASH) is True
    row = access.find(driver.connection, TOKEN_NAME)
    assert row is not None
    assert (row.identity, row.secret_hash, row.roles) == ("i" * 11, b"\xab" * 32, ("admin",))
    driver.do("token.revoke", TOKEN_NAME)
    before = driver.rows()
    assert driver.do(OPERATION, *SETTINGS, TOKEN_HASH) is False
    assert driver.rows() == before


def test_an_older_entry_version_refuses_the_token() -> None:
    """Such an operation does not apply in entry version 10 either."""
    driver = Driver(version=10)
    result = driver.do(OPERATION, *SETTINGS, TOKEN_HASH)
    assert (result.code, list(access.scan(driver.connection))) == ("malformed", [])


@pytest.mark.parametrize("is_trimmed", [False, True])
def test_a_cluster_that_has_served_is_not_changed(is_trimmed: bool) -> None:
    """This holds even after retention has removed the events that show it."""
    driver = Driver()
    driver.do("system.report", SYSTEM_NODE_STARTED, "a", 1, 1, ["0.3.0", "uid"])
    if is_trimmed:
        driver.do("retention.cap", 1)
        driver.do("put", "k", b"v")
        driver.do("retention.trim", 100)
        assert len(driver.log()) == 1
    assert driver.do(OPERATION, *SETTINGS) is False
    assert access.certificate_role(driver.connection) == "admin"


@pytest.mark.parametrize(
    ("position", "value"),
    [
        (0, "admin"), (0, [1]), (0, ["a"] * 65), (0, [TOKEN_NAME]), (1, "x"), (1, []), (2, -1),
        (3, None), (4, 1), (4, TOKEN_HASH[1:]),
    ],
)  # fmt: skip
def test_invalid_settings_have_no_effect(position: int, value: Any) -> None:
    """They do not prevent valid settings afterwards either."""
    driver = Driver()
    arguments = [value if n == position else each for n, each in enumerate((*SETTINGS, TOKEN_HASH))]
    assert isinstance(driver.do(OPERATION, *arguments), Rejection)
    assert driver.do(OPERATION, *SETTINGS) is True
