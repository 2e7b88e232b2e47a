"""Tokens, rights of certificates, and roles in the replicated state."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from cluster.access import state as access_state
from cluster.access.state import AccessSnapshot, Holder
from cluster.limits import GRANTS_BYTES_MAX, GRANTS_MAX, ROLES_MAX, TOKENS_KEPT_MS, TOKENS_MAX
from pubsub.rejection import Rejection
from tests.cluster.entries import Driver

DAY_MS = 86_400_000
FIRST, SECOND, THIRD = (letter * 32 for letter in (b"a", b"b", b"c"))


@pytest.fixture
def driver() -> Iterator[Driver]:
    """A cluster without any token."""
    driver = Driver()
    yield driver
    driver.connection.close()


def create(driver: Driver, name: str = "ci", **changed: Any) -> Any:
    """One that may read keys, for ten days."""
    given = {
        "id": f"id-{name}", "hash": FIRST, "grants": ["keys.read:app/"], "roles": [],
        "lifetime_ms": 10 * DAY_MS, **changed,
    }  # fmt: skip
    return driver.do("access.create", name, *given.values(), actor="anna")


def standing(driver: Driver) -> AccessSnapshot:
    """As a node reads it."""
    return access_state.standing(driver.connection)


def holder(driver: Driver, name: str = "ci") -> Holder:
    """Whoever shows this token."""
    return standing(driver).tokens[f"id-{name}"]


def lets_in(driver: Driver, secret_hash: bytes, name: str = "ci") -> bool:
    """Now."""
    return holder(driver, name).accepts(secret_hash, driver.machine.steady_ms)


def expire(driver: Driver) -> int:
    """What the leader's timekeeper does once something is due."""
    done = 0
    while (due_ms := access_state.next_due(driver.connection)) and due_ms <= driver.wall_ms:
        done += driver.do("access.expire", driver.wall_ms)
    return done


def refusal(result: Any) -> str:
    """The code of a refusal."""
    assert isinstance(result, Rejection), result
    return result.code


def test_the_first_token_turns_access_on(driver: Driver) -> None:
    """For good: without any token left it stays on."""
    driver.do("access.role", "deploys", ["observe"])
    assert not standing(driver).is_on
    assert create(driver) is True
    assert standing(driver).is_on
    assert create(driver, "other") is False
    driver.do("token.revoke", "ci")
    driver.do("token.revoke", "other")
    assert standing(driver).is_on


def test_a_token_lets_in_until_it_ends(driver: Driver) -> None:
    """With its own secret, and with the rights that it was given."""
    create(driver)
    assert lets_in(driver, FIRST)
    assert not lets_in(driver, SECOND)
    assert [str(grant) for grant in holder(driver).grants] == ["keys.read:app/"]
    driver.wall_ms += 10 * DAY_MS - 1
    driver.do("put", "k", b"")
    assert lets_in(driver, FIRST)
    assert expire(driver) == 0
    driver.wall_ms += 1
    driver.do("put", "k", b"")
    assert not lets_in(driver, FIRST), "before anybody says so"
    before = access_state.changes(driver.connection)
    assert expire(driver) == 1
    assert access_state.changes(driver.connection) > before, "who keeps the standing hears of it"
    assert not holder(driver).is_valid(0)


def test_a_revoked_token_never_comes_back(driver: Driver) -> None:
    """Neither by another secret, nor by more time or other rights; a new one is another."""
    create(driver)
    assert driver.do("token.revoke", "ci") is True
    assert driver.do("token.revoke", "ci") is False
    assert not lets_in(driver, FIRST)
    assert refusal(driver.do("access.rotate", "ci", "id-ci", SECOND, 0)) == "token_revoked"
    assert refusal(driver.do("access.change", "ci", [], [], DAY_MS)) == "token_revoked"
    assert create(driver, id="another", hash=SECOND) is False
    tokens = standing(driver).tokens
    assert list(tokens) == ["another"]
    assert not tokens["another"].accepts(FIRST, driver.wall_ms)


def test_both_secrets_are_good_for_a_while(driver: Driver) -> None:
    """After a rotation; the lifetime begins anew."""
    create(driver)
    driver.wall_ms += 5 * DAY_MS
    assert driver.do("access.rotate", "ci", "id-ci", SECOND, DAY_MS) is True
    assert lets_in(driver, FIRST)
    assert lets_in(driver, SECOND)
    driver.wall_ms += DAY_MS
    driver.do("put", "k", b"")
    assert not lets_in(driver, FIRST)
    assert expire(driver) == 1
    assert holder(driver).row.old_hash is None
    driver.wall_ms += 8 * DAY_MS
    driver.do("put", "k", b"")
    assert lets_in(driver, SECOND)


def test_an_old_secret_does_not_live_longer_for_a_rotation(driver: Driver) -> None:
    """It ends when it would have; one that was over stays so."""
    create(driver)
    driver.wall_ms += 10 * DAY_MS - 5
    driver.do("access.rotate", "ci", "id-ci", SECOND, DAY_MS)
    driver.wall_ms += 5
    driver.do("put", "k", b"")
    assert not lets_in(driver, FIRST)
    driver.wall_ms += 20 * DAY_MS
    assert driver.do("access.rotate", "ci", "id-ci", THIRD, DAY_MS) is True
    assert not lets_in(driver, SECOND)
    assert lets_in(driver, THIRD)


def test_a_role_changes_for_all_who_have_it(driver: Driver) -> None:
    """At once, and it goes only when nobody has it."""
    assert refusal(create(driver, roles=["deploys"])) == "unknown_role"
    assert driver.do("access.role", "deploys", ["keys.write:app/"]) is True
    create(driver, grants=["observe"], roles=["deploys", "reader"])
    assert "keys.write:app/" in map(str, holder(driver).grants)
    assert driver.do("access.role", "deploys", ["keys.write:web/"]) is False
    grants = [str(grant) for grant in holder(driver).grants]
    assert "keys.write:web/" in grants
    assert "keys.write:app/" not in grants
    assert grants.count("observe") == 1
    assert refusal(driver.do("role.remove", "deploys")) == "role_in_use"
    driver.do("access.change", "ci", ["observe"], [])
    assert driver.do("role.remove", "deploys") is True
    assert refusal(driver.do("role.remove", "deploys")) == "unknown_role"


@pytest.mark.parametrize("role", access_state.BUILT_IN)
def test_a_built_in_role_is_what_it_is(driver: Driver, role: str) -> None:
    """All of its grants are known, and nobody changes it."""
    assert len(standing(driver).roles[role]) == len(access_state.BUILT_IN[role])
    assert refusal(driver.do("access.role", role, [])) == "built_in_role"
    assert refusal(driver.do("role.remove", role)) == "built_in_role"


def test_a_certificate_without_rights_keeps_its_row(driver: Driver) -> None:
    """Without one it would have all rights: so neither time nor a token takes the row away."""
    certificate = {"id": None, "hash": None, "lifetime_ms": 0}
    create(driver, "web", **certificate)
    assert standing(driver).certificates["web"].is_valid(driver.wall_ms)
    assert refusal(driver.do("access.rotate", "web", "id-web", FIRST, 0)) == "no_secret"
    driver.do("token.revoke", "web")
    driver.wall_ms += 2 * TOKENS_KEPT_MS
    assert expire(driver) == 0
    assert refusal(create(driver, "web")) == "token_exists"
    for number in range(TOKENS_MAX - 1):
        create(driver, f"t{number}")
    assert refusal(create(driver, "one-more")) == "limit_exceeded"
    assert not standing(driver).certificates["web"].is_valid(driver.wall_ms)
    assert create(driver, "web", **certificate) is False
    assert standing(driver).certificates["web"].is_valid(driver.wall_ms)


def test_tokens_that_are_over_go_by_themselves(driver: Driver) -> None:
    """After a month; sooner where they would keep a new one out."""
    create(driver)
    driver.do("token.revoke", "ci")
    driver.wall_ms += TOKENS_KEPT_MS - 1
    assert expire(driver) == 0
    driver.wall_ms += 1
    assert expire(driver) == 1
    assert access_state.rows(driver.connection) == []
    for number in range(TOKENS_MAX):
        create(driver, f"t{number}")
    driver.do("token.revoke", "t7")
    assert create(driver, "one-more") is False
    assert access_state.find(driver.connection, "t7") is None


def test_what_is_too_much_is_refused(driver: Driver) -> None:
    """Each bound by its name."""
    assert refusal(create(driver, grants=["observe"] * (GRANTS_MAX + 1))) == "limit_exceeded"
    large = "keys.read:" + "x" * GRANTS_BYTES_MAX
    assert refusal(create(driver, grants=[large])) == "limit_exceeded"
    for number in range(ROLES_MAX):
        driver.do("access.role", f"r{number}", [])
    assert refusal(driver.do("access.role", "one-more", [])) == "limit_exceeded"


def test_a_grant_of_a_newer_release_grants_nothing(driver: Driver) -> None:
    """The rest of the token is good."""
    create(driver, grants=["dreams.read:", "observe"])
    assert [str(grant) for grant in holder(driver).grants] == ["observe"]


def test_the_nearest_name_is_named(driver: Driver) -> None:
    """Where somebody has mistyped one."""
    create(driver, "deploy")
    refused = driver.do("token.revoke", "deplyo")
    assert refusal(refused) == "unknown_token"
    assert 'did you mean "deploy"?' in refused.detail
