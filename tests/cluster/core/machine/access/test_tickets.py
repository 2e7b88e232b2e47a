"""Stream tickets in the state machine and at the client port."""

import os
from typing import Any

import pytest

from cluster.core.machine.access import tickets
from cluster.core.machine.access.grants import Grant
from cluster.core.server.admission import Credentials
from tests.cluster.client_cluster import cluster_of
from tests.cluster.core.machine.access.tickets import LATER_MS, ticket_of
from tests.cluster.tokens import apply, token_with
from tests.harness.entries import Driver
from tremula.values.rejection import Rejection


@pytest.mark.idle_clock
async def test_a_ticket_has_the_current_rights_of_its_requester() -> None:
    """The first token ends anonymous tickets, and a role change reaches those of a JWT."""
    async with cluster_of(1) as cluster:
        rights = cluster.servers[0].admission.rights
        anonymous = await ticket_of(cluster, Credentials(None, for_others=True), LATER_MS)
        assert rights(anonymous) is not None
        token = await token_with(cluster, "topics.read:a.*")
        assert rights(anonymous) is None
        assert token.encode() not in Credentials(None, token).pack()
        assert rights(await ticket_of(cluster, Credentials(None, token), 1)) is None
        jwt = await ticket_of(cluster, Credentials(None, "x", jwt=("ann", ("r",), 1)), LATER_MS)
        for pattern in ("a.>", "b"):
            await apply(cluster, "access.role", "r", [f"topics.read:{pattern}"])
            found = rights(jwt)
            assert found is not None
            assert found[:2] == ("jwt:ann", (Grant("topics.read", pattern),))


def store(driver: Driver, expires_ms: int) -> Any:
    """Apply `access.ticket` with a new hash."""
    return driver.do("access.ticket", os.urandom(32), b"", "a", expires_ms)


def test_tickets_are_limited_and_expired_ones_are_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Expired tickets do not count, and do not accumulate."""
    monkeypatch.setattr(tickets, "TICKETS_MAX", 2)
    driver = Driver()
    for _ in range(tickets.TICKETS_PURGED_MAX + 1):
        assert store(driver, 0) == driver.machine.revision
    results = [store(driver, LATER_MS) for _ in range(3)]
    assert [isinstance(each, Rejection) for each in results] == [False, False, True]
    assert driver.machine.connection.execute("SELECT count(*) FROM access_tickets").get == 2


def test_older_entries_do_not_know_tickets() -> None:
    """An entry of an older version stores none."""
    assert isinstance(store(Driver(version=9), LATER_MS), Rejection)


def test_older_entries_do_not_know_keys() -> None:
    """No member that would ignore a ticket's key ever stores that ticket."""
    arguments = ("access.ticket", os.urandom(32), b"", "a", LATER_MS, "42", None)
    assert isinstance(Driver(version=tickets.KEYS_SINCE - 1).do(*arguments), Rejection)


def test_the_key_of_a_ticket_is_deleted_with_it() -> None:
    """Keys may name people, so they must not accumulate."""
    driver = Driver()
    for expires_ms in (0, 0, LATER_MS):
        driver.do("access.ticket", os.urandom(32), b"", "a", expires_ms, str(expires_ms), None)
    stored = driver.machine.connection.execute("SELECT key FROM access_ticket_keys").fetchall()
    assert stored == [(str(LATER_MS),)]
