"""Client methods for webhooks.

    created = await client.webhooks.create("https://example.com/hook", "orders.>")
    created["secret"]  # the signing secret; it cannot be shown again

`settings` are the configuration keys of a webhook handler, such as {"timeout": "5s"}.
docs/reference/webhooks.md describes them.
"""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, Unpack

from tremula.client.api.events.subscription import Start
from tremula.client.api.requesting import Requesting, TimeoutOptions, in_ms, join_pages
from tremula.values.units import Duration, format_timedeltas

Details = dict[str, Any]
Rows = list[Details]
Settings = Mapping[str, object]


class Webhooks:
    """Manage webhooks."""

    def __init__(self, requesting: Requesting) -> None:
        self._requesting = requesting

    async def create(
        self,
        url: str,
        events: str,
        settings: Settings | None = None,
        *,
        name: str | None = None,
        owner: str | None = None,
        secret: str | None = None,
        signature: str | None = None,
        verify: bool | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Details:
        """Create a webhook for the events that match a pattern.

        `signature` is "v1" for an HMAC with a shared secret, or "v2a" for a key pair. With
        `verify`, no events are sent until the receiver proves that it has the secret.

        `owner` is the tenant that it belongs to, by default that of the client's token.
        """
        definition = format_timedeltas({**(settings or {}), "url": url, "pattern": events})
        named = {"secret": secret, "owner": owner}
        definition |= {key: text for key, text in named.items() if text is not None}
        options = {"name": name, "signature": signature, "verify": verify}
        return dict(await self._requesting.request("webhook.create", [definition, options], **wait))

    async def list(
        self,
        *,
        after: str | None = None,
        limit: int | None = None,
        search: str | None = None,
        owner: str | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Rows:
        """Return the webhooks in ID order. Those in configuration files are listed as handlers.

        `after` and `limit` select a page, and `search` is text in the ID, URL, pattern or owner.
        """
        request = partial(self._requesting.request, **wait)
        return await join_pages(request, "webhook.list", after, limit, search=search, owner=owner)

    async def info(self, webhook: str, **wait: Unpack[TimeoutOptions]) -> Details:
        """Return the details of a webhook. Raises Rejected("unknown_webhook")."""
        return dict(await self._requesting.request("webhook.show", [webhook], **wait))

    async def update(
        self,
        webhook: str,
        settings: Settings | None = None,
        *,
        url: str | None = None,
        events: str | None = None,
        owner: str | None = None,
        verify: bool | None = None,
        replace: Iterable[str] = (),
        **wait: Unpack[TimeoutOptions],
    ) -> Details:
        """Change the given settings. A setting of None is reset to its default.

        In `headers` and `selector`, only the given fields change, and None removes one. To set a
        whole table, name it in `replace`.

        `owner` can be given only to a webhook that has none.
        """
        named = {"url": url, "pattern": events, "owner": owner}
        changes = format_timedeltas(dict(settings or {}))
        changes |= {key: text for key, text in named.items() if text}
        whole = [replace] if isinstance(replace, str) else [*replace]
        args = [webhook, changes, {"verify": verify, "replace": whole}]
        return dict(await self._requesting.request("webhook.update", args, **wait))

    async def delete(self, webhook: str, **wait: Unpack[TimeoutOptions]) -> None:
        """Delete a webhook with its secrets, log position and history."""
        await self._requesting.request("webhook.delete", [webhook], **wait)

    async def rotate(
        self,
        webhook: str,
        *,
        overlap: Duration | None = None,
        secret: str | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Details:
        """Generate a new secret. The old one also signs for `overlap`, by default a day."""
        args = [webhook, in_ms("overlap", overlap), secret]
        return dict(await self._requesting.request("webhook.rotate", args, **wait))

    async def enable(
        self, webhook: str, start: Start | None = None, **wait: Unpack[TimeoutOptions]
    ) -> Details:
        """Resume delivery where it stopped, or at `start`."""
        return dict(await self._requesting.request("webhook.enable", [webhook, start], **wait))

    async def disable(
        self, webhook: str, reason: str | None = None, **wait: Unpack[TimeoutOptions]
    ) -> bool:
        """Stop delivery; events wait in the log. Return False if it was already disabled."""
        return bool(await self._requesting.request("hook.disable", [webhook, reason], **wait))

    async def test(
        self, webhook: str, event: Settings | None = None, **wait: Unpack[TimeoutOptions]
    ) -> Details:
        """Send a test event with an optional topic, key and payload.

        Return the request and response.
        """
        args = [webhook, None if event is None else dict(event)]
        return dict(await self._requesting.request("webhook.test", args, **wait))

    async def deliveries(
        self,
        webhook: str,
        before: int | None = None,
        limit: int | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Rows:
        """Return recent delivery attempts, newest first.

        Attempts are numbered. For the next page, pass the lowest number so far as `before`.
        """
        args = [webhook, before, limit]
        return list(await self._requesting.request("webhook.deliveries", args, **wait))

    async def answer(self, webhook: str, number: int, **wait: Unpack[TimeoutOptions]) -> bytes:
        """Return the start of the receiver's response body for a delivery."""
        return bytes(await self._requesting.request("webhook.answer", [webhook, number], **wait))

    async def resend(self, webhook: str, revision: int, **wait: Unpack[TimeoutOptions]) -> Details:
        """Send one event again."""
        return dict(await self._requesting.request("webhook.resend", [webhook, revision], **wait))

    async def recover(self, webhook: str, since_ms: int, **wait: Unpack[TimeoutOptions]) -> int:
        """Resend the events dead-lettered since a time, and return their number."""
        found = await self._requesting.request("webhook.recover", [webhook, since_ms], **wait)
        return int(found["recovered"])
