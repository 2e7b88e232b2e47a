"""Who may do what in a cluster: tokens, rights of certificates, and roles, as a client sees them.

    created = await client.tokens.create("ci", ["keys.read:app/", "topics.publish:builds.>"])
    print(created["token"])  # now, and never again

docs/guides/access.md describes grants and roles. Times are in milliseconds since 1970.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, Unpack

from cluster.client.requesting import Requesting, Waiting, in_ms
from cluster.errors import Malformed

Facts = dict[str, Any]
Rows = list[Facts]  # `list` is a method below
Texts = Iterable[str]

NEVER: Final = "never"


class Tokens:
    """What can be asked about tokens and roles, and said to them."""

    def __init__(self, requesting: Requesting) -> None:
        self._requesting = requesting

    async def create(
        self,
        name: str,
        grants: Texts = (),
        *,
        roles: Texts = (),
        expires: str | None = None,
        is_certificate: bool = False,
        **wait: Unpack[Waiting],
    ) -> Facts:
        """A new `token`, which nobody gets to see again, and whether it `is_first`: from then on
        who has neither a token nor a certificate is refused. It expires after 90 days, or another
        time like "7d", or "never". With `is_certificate` the certificate of that name may do this
        from now on, and nothing else."""
        args = [name, [*grants], [*roles], _lifetime_ms(expires), is_certificate]
        return dict(await self._requesting.request("token.create", args, **wait))

    async def list(self, **wait: Unpack[Waiting]) -> Rows:
        """All tokens, by name, as `info` has them; those that ended for a month more."""
        found: Rows = []
        while page := await self._requesting.request(
            "token.list", [found[-1]["name"] if found else ""], **wait
        ):
            found += page
        return found

    async def info(self, name: str, **wait: Unpack[Waiting]) -> Facts:
        """All that is known of one; raises Rejected("unknown_token")."""
        return dict(await self._requesting.request("token.show", [name], **wait))

    async def change(
        self,
        name: str,
        grants: Texts | None = None,
        *,
        roles: Texts | None = None,
        expires: str | None = None,
        **wait: Unpack[Waiting],
    ) -> None:
        """Let it do this from now on, and nothing else; what is None stays as it is."""
        lists = [None if texts is None else [*texts] for texts in (grants, roles)]
        args = [name, *lists, _lifetime_ms(expires)]
        await self._requesting.request("token.change", args, **wait)

    async def rotate(
        self,
        name: str,
        *,
        overlap: str | None = None,
        expires: str | None = None,
        **wait: Unpack[Waiting],
    ) -> Facts:
        """The same `token` with a new secret. The one before is good for a day still, or for
        another time like "1h" or "0s"."""
        args = [name, in_ms("overlap", overlap, None), _lifetime_ms(expires)]
        return dict(await self._requesting.request("token.rotate", args, **wait))

    async def revoke(self, name: str, **wait: Unpack[Waiting]) -> bool:
        """Take all rights away, for good; False: that was so already."""
        return bool(await self._requesting.request("token.revoke", [name], **wait))

    async def roles(self, **wait: Unpack[Waiting]) -> Rows:
        """Every role with its grants."""
        return [*await self._requesting.request("role.list", **wait)]

    async def set_role(self, name: str, grants: Texts, **wait: Unpack[Waiting]) -> bool:
        """Whoever has the role may do this from now on; False: there was one, and it is changed."""
        return bool(await self._requesting.request("role.set", [name, [*grants]], **wait))

    async def remove_role(self, name: str, **wait: Unpack[Waiting]) -> None:
        """Remove a role that nobody has."""
        await self._requesting.request("role.remove", [name], **wait)

    async def certificate_role(self, **wait: Unpack[Waiting]) -> Facts:
        """Return the `role` of certificates that have no entry of their own, and whether it makes
        them admins (`is_admin`)."""
        return dict(await self._requesting.request("certificate_role.show", **wait))

    async def set_certificate_role(self, role: str, **wait: Unpack[Waiting]) -> bool:
        """Set that role, and return whether it changed. With "none" such certificates need a
        token."""
        return bool(await self._requesting.request("certificate_role.set", [role], **wait))


def _lifetime_ms(expires: str | None) -> int | None:
    """0 is for ever, so nobody means it by a time."""
    if expires == NEVER:
        return 0
    lifetime_ms = in_ms("expires", expires, None)
    if lifetime_ms == 0:
        raise Malformed(f'expires: a time like 90d is needed, or "{NEVER}"')
    return lifetime_ms
