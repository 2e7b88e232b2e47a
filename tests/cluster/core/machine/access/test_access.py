"""Tests for tokens, certificate permissions and roles in the replicated state."""

from collections.abc import Iterator
from typing import Any

import pytest

from cluster.core.machine.access import state as access_state
from cluster.core.machine.access.state import AccessSnapshot, TokenView
from tests.harness.entries import Driver
from tests.rejections import rejection_code
from tremula.limits.keys import GRANTS_BYTES_MAX, GRANTS_MAX, ROLES_MAX, TOKENS_KEPT_MS

DAY_MS = 86_400_000
TOKENS_MAX = 50  # in these tests
FIRST, SECOND, THIRD = (letter * 32 for letter in (b"a", b"b", b"c"))


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Driver]:
    """Yield a driver whose state has no tokens."""
    driver = Driver()
    monkeypatch.setattr(access_state, "TOKENS_MAX", TOKENS_MAX)
    yield driver
    driver.connection.close()


def create(driver: Driver, name: str = "ci", **overrides: Any) -> Any:
    """Create a token that can read keys under `app/` and expires after ten days."""
    fields = {
        "id": f"id-{name}", "hash": FIRST, "grants": ["keys.read:app/"], "roles": [],
        "lifetime_ms": 10 * DAY_MS, **overrides,
    }  # fmt: skip
    return driver.do("access.create", name, *fields.values(), actor="anna")


def read_access_state(driver: Driver) -> AccessSnapshot:
    """Read the current access state, as a node does."""
    return access_state.load_snapshot(driver.connection)


def holder(driver: Driver, name: str = "ci") -> TokenView:
    """Return the holder of the named token."""
    return read_access_state(driver).tokens[f"id-{name}"]


def accepts(driver: Driver, secret_hash: bytes, name: str = "ci") -> bool:
    """Return whether the token accepts this secret at the current time."""
    return holder(driver, name).accepts(secret_hash, driver.machine.steady_ms)


def expire(driver: Driver) -> int:
    """Apply all expirations that are due, as the leader's timer does."""
    expired = 0
    while (due_ms := access_state.next_due(driver.connection)) and due_ms <= driver.wall_ms:
        expired += driver.do("access.expire", driver.wall_ms)
    return expired


def test_first_token_enables_access_control(driver: Driver) -> None:
    """The first token enables access control, which stays on after all tokens are revoked."""
    driver.do("access.role", "deploys", ["observe"])
    assert not read_access_state(driver).is_on
    assert create(driver) is True
    assert read_access_state(driver).is_on
    assert create(driver, "other") is False
    driver.do("token.revoke", "ci")
    driver.do("token.revoke", "other")
    assert read_access_state(driver).is_on


def test_token_is_valid_until_it_expires(driver: Driver) -> None:
    """A token accepts only its own secret and carries its grants until it expires."""
    create(driver)
    assert accepts(driver, FIRST)
    assert not accepts(driver, SECOND)
    assert [str(grant) for grant in holder(driver).grants] == ["keys.read:app/"]
    driver.wall_ms += 10 * DAY_MS - 1
    driver.do("put", "k", b"")
    assert accepts(driver, FIRST)
    assert expire(driver) == 0
    driver.wall_ms += 1
    driver.do("put", "k", b"")
    assert not accepts(driver, FIRST), "even before the expiry is applied"
    before = access_state.changes(driver.connection)
    assert expire(driver) == 1
    assert access_state.changes(driver.connection) > before, "who keeps the standing hears of it"
    assert not holder(driver).is_valid(0)


def test_revoked_token_cannot_be_restored(driver: Driver) -> None:
    """A revoked token cannot be rotated or changed, and reusing its name creates a new token."""
    create(driver)
    assert driver.do("token.revoke", "ci") is True
    assert driver.do("token.revoke", "ci") is False
    assert not accepts(driver, FIRST)
    assert rejection_code(driver.do("access.rotate", "ci", "id-ci", SECOND, 0)) == "token_revoked"
    assert rejection_code(driver.do("access.change", "ci", [], [], DAY_MS)) == "token_revoked"
    assert create(driver, id="another", hash=SECOND) is False
    tokens = read_access_state(driver).tokens
    assert list(tokens) == ["another"]
    assert not tokens["another"].accepts(FIRST, driver.wall_ms)


def test_both_secrets_are_valid_during_the_grace_period(driver: Driver) -> None:
    """Rotation restarts the lifetime and keeps the old secret valid for the grace period."""
    create(driver)
    driver.wall_ms += 5 * DAY_MS
    assert driver.do("access.rotate", "ci", "id-ci", SECOND, DAY_MS) is True
    assert accepts(driver, FIRST)
    assert accepts(driver, SECOND)
    driver.wall_ms += DAY_MS
    driver.do("put", "k", b"")
    assert not accepts(driver, FIRST)
    assert expire(driver) == 1
    assert holder(driver).row.old_hash is None
    driver.wall_ms += 8 * DAY_MS
    driver.do("put", "k", b"")
    assert accepts(driver, SECOND)


def test_rotation_does_not_extend_the_old_secret(driver: Driver) -> None:
    """An old secret keeps its original expiry, and rotation does not revive an expired one."""
    create(driver)
    driver.wall_ms += 10 * DAY_MS - 5
    driver.do("access.rotate", "ci", "id-ci", SECOND, DAY_MS)
    driver.wall_ms += 5
    driver.do("put", "k", b"")
    assert not accepts(driver, FIRST)
    driver.wall_ms += 20 * DAY_MS
    assert driver.do("access.rotate", "ci", "id-ci", THIRD, DAY_MS) is True
    assert not accepts(driver, SECOND)
    assert accepts(driver, THIRD)


def test_role_change_applies_to_all_holders(driver: Driver) -> None:
    """A role change applies to its holders at once, and a role in use cannot be removed."""
    assert rejection_code(create(driver, roles=["deploys"])) == "unknown_role"
    assert driver.do("access.role", "deploys", ["keys.write:app/"]) is True
    create(driver, grants=["observe"], roles=["deploys", "reader"])
    assert "keys.write:app/" in map(str, holder(driver).grants)
    assert driver.do("access.role", "deploys", ["keys.write:web/"]) is False
    grants = [str(grant) for grant in holder(driver).grants]
    assert "keys.write:web/" in grants
    assert "keys.write:app/" not in grants
    assert grants.count("observe") == 1
    assert rejection_code(driver.do("role.remove", "deploys")) == "role_in_use"
    driver.do("access.change", "ci", ["observe"], [])
    assert driver.do("role.remove", "deploys") is True
    assert rejection_code(driver.do("role.remove", "deploys")) == "unknown_role"


@pytest.mark.parametrize("role", access_state.BUILT_IN_ROLES)
def test_built_in_role_is_immutable(driver: Driver, role: str) -> None:
    """A built-in role has only known grants and cannot be changed or removed."""
    assert len(read_access_state(driver).roles[role]) == len(access_state.BUILT_IN_ROLES[role])
    assert rejection_code(driver.do("access.role", role, [])) == "built_in_role"
    assert rejection_code(driver.do("role.remove", role)) == "built_in_role"


def test_revoked_certificate_keeps_its_row(driver: Driver) -> None:
    """A revoked certificate's row is never purged or replaced by a token, because a certificate
    without a row has all permissions."""
    certificate = {"id": None, "hash": None, "lifetime_ms": 0}
    create(driver, "web", **certificate)
    assert read_access_state(driver).certificates["web"].is_valid(driver.wall_ms)
    assert rejection_code(driver.do("access.rotate", "web", "id-web", FIRST, 0)) == "no_secret"
    driver.do("token.revoke", "web")
    driver.wall_ms += 2 * TOKENS_KEPT_MS
    assert expire(driver) == 0
    assert rejection_code(create(driver, "web")) == "token_exists"
    for number in range(TOKENS_MAX - 1):
        create(driver, f"t{number}")
    assert rejection_code(create(driver, "one-more")) == "limit_exceeded"
    assert not read_access_state(driver).certificates["web"].is_valid(driver.wall_ms)
    assert create(driver, "web", **certificate) is False
    assert read_access_state(driver).certificates["web"].is_valid(driver.wall_ms)


def test_revoked_tokens_are_purged(driver: Driver) -> None:
    """A revoked token is purged after a month, or earlier if a new token needs its slot."""
    create(driver)
    driver.do("token.revoke", "ci")
    driver.wall_ms += TOKENS_KEPT_MS - 1
    assert expire(driver) == 0
    driver.wall_ms += 1
    assert expire(driver) == 1
    assert list(access_state.scan(driver.connection)) == []
    for number in range(TOKENS_MAX):
        create(driver, f"t{number}")
    driver.do("token.revoke", "t7")
    assert create(driver, "one-more") is False
    assert access_state.find(driver.connection, "t7") is None


def test_grant_and_role_limits_are_enforced(driver: Driver) -> None:
    """Too many grants, oversized grants and too many roles are rejected with `limit_exceeded`."""
    assert rejection_code(create(driver, grants=["observe"] * (GRANTS_MAX + 1))) == "limit_exceeded"
    large = "keys.read:" + "x" * GRANTS_BYTES_MAX
    assert rejection_code(create(driver, grants=[large])) == "limit_exceeded"
    for number in range(ROLES_MAX):
        driver.do("access.role", f"r{number}", [])
    assert rejection_code(driver.do("access.role", "one-more", [])) == "limit_exceeded"


def test_unknown_grant_is_ignored(driver: Driver) -> None:
    """A grant from a newer release is ignored, and the token's other grants still apply."""
    create(driver, grants=["dreams.read:", "observe"])
    assert [str(grant) for grant in holder(driver).grants] == ["observe"]


def test_unknown_token_error_suggests_a_name(driver: Driver) -> None:
    """The error for a mistyped token name suggests the closest existing name."""
    create(driver, "deploy")
    rejection = driver.do("token.revoke", "deplyo")
    assert rejection_code(rejection) == "unknown_token"
    assert 'did you mean "deploy"?' in rejection.detail
