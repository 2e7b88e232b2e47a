"""Client methods for tokens, certificate permissions and roles.

    created = await client.tokens.create("ci", ["keys.read:app/", "topics.publish:builds.>"])
    print(created["token"])  # it cannot be shown again

docs/reference/grants.md lists the grants. Times are in milliseconds since 1970.
"""

from collections.abc import Iterable
from functools import partial
from typing import Any, Final, Unpack

from tremula.client.api.requesting import Requesting, TimeoutOptions, in_ms, join_pages
from tremula.errors import Malformed
from tremula.values.units import Duration

Details = dict[str, Any]
Rows = list[Details]  # `list` is a method below
Texts = Iterable[str]

NEVER: Final = "never"


class Tokens:
    """Manage tokens and roles."""

    def __init__(self, requesting: Requesting) -> None:
        self._requesting = requesting

    async def create(
        self,
        name: str,
        grants: Texts = (),
        *,
        roles: Texts = (),
        expires: Duration | None = None,
        is_certificate: bool = False,
        quota_bytes: int | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Details:
        """Create a token. The result has the `token`, which cannot be shown again, and `is_first`.

        After the first token, clients without a token or certificate are rejected. `expires` is a
        duration such as "7d", or "never"; the default is 90 days. With `is_certificate`, the
        certificate of that name gets exactly these permissions instead. `quota_bytes` limits how
        much it may write per day.
        """
        args = [
            name,
            [*grants],
            [*roles],
            _lifetime_ms(expires),
            is_certificate,
            quota_bytes or None,
        ]
        return dict(await self._requesting.request("token.create", args, **wait))

    async def list(
        self,
        *,
        after: str | None = None,
        limit: int | None = None,
        search: str | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Rows:
        """Return the tokens in name order. Expired and revoked ones are listed for a month.

        `after` and `limit` select a page, and `search` is text in the name, a grant or a role.
        """
        request = partial(self._requesting.request, **wait)
        return await join_pages(request, "token.list", after, limit, search=search)

    async def info(self, name: str, **wait: Unpack[TimeoutOptions]) -> Details:
        """Return the details of a token. Raises Rejected("unknown_token")."""
        return dict(await self._requesting.request("token.show", [name], **wait))

    async def change(
        self,
        name: str,
        grants: Texts | None = None,
        *,
        roles: Texts | None = None,
        expires: Duration | None = None,
        quota_bytes: int | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> None:
        """Replace a token's grants, roles, expiry or daily quota. None keeps the current value,
        and a quota of 0 removes it."""
        lists = [None if texts is None else [*texts] for texts in (grants, roles)]
        args = [name, *lists, _lifetime_ms(expires)]
        args += [] if quota_bytes is None else [quota_bytes]
        await self._requesting.request("token.change", args, **wait)

    async def rotate(
        self,
        name: str,
        *,
        overlap: Duration | None = None,
        expires: Duration | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Details:
        """Generate a new secret. The old one stays valid for `overlap`, by default a day."""
        args = [name, in_ms("overlap", overlap), _lifetime_ms(expires)]
        return dict(await self._requesting.request("token.rotate", args, **wait))

    async def revoke(self, name: str, **wait: Unpack[TimeoutOptions]) -> bool:
        """Revoke a token permanently. Return False if it was already revoked."""
        return bool(await self._requesting.request("token.revoke", [name], **wait))

    async def roles(self, **wait: Unpack[TimeoutOptions]) -> Rows:
        """Return all roles with their grants."""
        return [*await self._requesting.request("role.list", **wait)]

    async def set_role(self, name: str, grants: Texts, **wait: Unpack[TimeoutOptions]) -> bool:
        """Create or replace a role. Return True if it is new."""
        return bool(await self._requesting.request("role.set", [name, [*grants]], **wait))

    async def remove_role(self, name: str, **wait: Unpack[TimeoutOptions]) -> None:
        """Delete a role that is not in use."""
        await self._requesting.request("role.remove", [name], **wait)

    async def create_ticket(
        self,
        pattern: str,
        *,
        key: str | None = None,
        key_prefix: str | None = None,
        expires: Duration | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Details:
        """Create a `ticket` with which a browser can stream the events of a pattern.

        With `key` or `key_prefix`, each stream must select that key, or a key with that prefix.
        `expires` is a duration of at most "1h"; the default is ten minutes.
        """
        args = [pattern, in_ms("expires", expires), key, key_prefix]
        return dict(await self._requesting.request("ticket.create", args, **wait))

    async def certificate_role(self, **wait: Unpack[TimeoutOptions]) -> Details:
        """Return the `role` of certificates that have no entry of their own, and whether it makes
        them admins (`is_admin`)."""
        return dict(await self._requesting.request("certificate_role.show", **wait))

    async def set_certificate_role(self, role: str, **wait: Unpack[TimeoutOptions]) -> bool:
        """Set that role, and return whether it changed. With "none" such certificates need a
        token."""
        return bool(await self._requesting.request("certificate_role.set", [role], **wait))

    async def revoke_certificate(
        self, name: str, key_id: str, **wait: Unpack[TimeoutOptions]
    ) -> bool:
        """Revoke all certificates with a key, permanently. Return False if they already were.

        `key_id` is the SHA-256 of the public key (SubjectPublicKeyInfo), in hexadecimal.
        """
        return bool(await self._requesting.request("certificate.revoke", [name, key_id], **wait))

    async def revoked_certificates(self, **wait: Unpack[TimeoutOptions]) -> Rows:
        """Return all revoked certificates, in the order of their key ids."""
        found: Rows = []
        while page := await self._requesting.request(
            "certificate.revoked", [found[-1]["key_id"] if found else ""], **wait
        ):
            found += page
        return found


def _lifetime_ms(expires: Duration | None) -> int | None:
    """Parse `expires`. On the wire 0 means never, so a zero duration is rejected."""
    if expires == NEVER:
        return 0
    lifetime_ms = in_ms("expires", expires)
    if lifetime_ms == 0:
        raise Malformed(f'expires: expected a duration like 90d, or "{NEVER}"')
    return lifetime_ms
