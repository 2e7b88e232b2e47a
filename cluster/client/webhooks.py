"""The webhooks of a cluster, as a client sees them.

    created = await client.webhooks.create("https://example.com/hook", "orders.>")
    created["secret"]       # what the receiver verifies with; nobody is told it again

`settings` are the keys of a handler of type webhook, as a file has them: {"timeout": "5s"}.
docs/guides/webhooks.md describes them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Unpack

from cluster.client.requesting import Requesting, Waiting, in_ms
from cluster.client.subscription import Start

Facts = dict[str, Any]
Rows = list[Facts]
Settings = Mapping[str, object]


class Webhooks:
    """What can be asked about webhooks, and said to them."""

    def __init__(self, requesting: Requesting) -> None:
        self._requesting = requesting

    async def create(
        self,
        url: str,
        events: str,
        settings: Settings | None = None,
        *,
        name: str | None = None,
        secret: str | None = None,
        signature: str | None = None,
        verify: bool | None = None,
        **wait: Unpack[Waiting],
    ) -> Facts:
        """Send the events of a pattern to a receiver from now on. `signature`: "v1", or "v2a" with
        a key pair. `verify`: nothing is sent before the receiver has shown that it knows the
        secret."""
        definition = {**(settings or {}), "url": url, "pattern": events}
        if secret is not None:
            definition["secret"] = secret
        options = {"name": name, "signature": signature, "verify": verify}
        return dict(await self._requesting.request("webhook.create", [definition, options], **wait))

    async def list(self, **wait: Unpack[Waiting]) -> Rows:
        """Every webhook that the cluster knows, by id; those of files are handlers."""
        return list(await self._requesting.request("webhook.list", [], **wait))

    async def info(self, webhook: str, **wait: Unpack[Waiting]) -> Facts:
        """All that is known of one; raises Rejected("unknown_webhook")."""
        return dict(await self._requesting.request("webhook.show", [webhook], **wait))

    async def update(
        self,
        webhook: str,
        settings: Settings | None = None,
        *,
        url: str | None = None,
        events: str | None = None,
        verify: bool | None = None,
        **wait: Unpack[Waiting],
    ) -> Facts:
        """Change what is named; a setting that is None gets its default."""
        named = {"url": url, "pattern": events}
        changes = {**(settings or {}), **{key: text for key, text in named.items() if text}}
        args = [webhook, changes, {"verify": verify}]
        return dict(await self._requesting.request("webhook.update", args, **wait))

    async def delete(self, webhook: str, **wait: Unpack[Waiting]) -> None:
        """Forget it with its secrets, its place in the log and its history."""
        await self._requesting.request("webhook.delete", [webhook], **wait)

    async def rotate(
        self,
        webhook: str,
        *,
        overlap: str | None = None,
        overlap_ms: int | None = None,
        secret: str | None = None,
        **wait: Unpack[Waiting],
    ) -> Facts:
        """Give it a new secret; the old one signs as well for a day, or as long as `overlap`."""
        args = [webhook, in_ms("overlap", overlap, overlap_ms), secret]
        return dict(await self._requesting.request("webhook.rotate", args, **wait))

    async def enable(
        self, webhook: str, start: Start | None = None, **wait: Unpack[Waiting]
    ) -> Facts:
        """Let it go on where it stopped, or at `start`."""
        return dict(await self._requesting.request("webhook.enable", [webhook, start], **wait))

    async def disable(
        self, webhook: str, reason: str | None = None, **wait: Unpack[Waiting]
    ) -> bool:
        """Send nothing until `enable`; its events wait in the log. False: that was so."""
        return bool(await self._requesting.request("hook.disable", [webhook, reason], **wait))

    async def test(
        self, webhook: str, event: Settings | None = None, **wait: Unpack[Waiting]
    ) -> Facts:
        """Send one event that is in no log: `event` may have a topic, a key and a payload. Returns
        what was sent and answered."""
        args = [webhook, None if event is None else dict(event)]
        return dict(await self._requesting.request("webhook.test", args, **wait))

    async def deliveries(
        self,
        webhook: str,
        before: int | None = None,
        limit: int | None = None,
        **wait: Unpack[Waiting],
    ) -> Rows:
        """Its last attempts, the newest first; `before` a number goes further back."""
        args = [webhook, before, limit]
        return list(await self._requesting.request("webhook.deliveries", args, **wait))

    async def answer(self, webhook: str, number: int, **wait: Unpack[Waiting]) -> bytes:
        """The beginning of what the receiver said to one of the deliveries."""
        return bytes(await self._requesting.request("webhook.answer", [webhook, number], **wait))

    async def resend(self, webhook: str, revision: int, **wait: Unpack[Waiting]) -> Facts:
        """Send one event again."""
        return dict(await self._requesting.request("webhook.resend", [webhook, revision], **wait))

    async def recover(self, webhook: str, since_ms: int, **wait: Unpack[Waiting]) -> int:
        """Send everything again that was given up since a time; returns how many events."""
        found = await self._requesting.request("webhook.recover", [webhook, since_ms], **wait)
        return int(found["recovered"])
