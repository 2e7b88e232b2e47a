"""The veto rules of a cluster, as a client sees them.

    await client.vetoes.set("totals", "json.total > 0", keys="orders/")

docs/reference/configuration.md describes the settings.
"""

from collections.abc import Sequence
from typing import Any, Unpack

from tremula.client.api.requesting import Requesting, TimeoutOptions, in_ms
from tremula.errors import Rejected
from tremula.values.units import Duration

Details = dict[str, Any]
Rows = list[Details]  # `list` is a method below


class Vetoes:
    """Manage veto rules."""

    def __init__(self, requesting: Requesting) -> None:
        self._requesting = requesting

    async def set(
        self,
        name: str,
        require: str | None = None,
        *,
        schema: object = None,
        ask: str | None = None,
        keys: str | None = None,
        topics: str | None = None,
        queues: str | None = None,
        operations: str | Sequence[str] | None = None,
        reason: str | None = None,
        mode: str | None = None,
        on_failure: str | None = None,
        priority: int | None = None,
        covers_handlers: bool = False,
        version: int | None = None,
        rule_timeout: Duration | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> bool:
        """Create or replace a rule on every node. Return False if nothing changed.

        The arguments are the keys of a `[[hooks.veto]]` table. The table's `timeout` is
        `rule_timeout` here, because `timeout` is that of this request.
        """
        table = {
            "name": name, "require": require, "schema": schema, "ask": ask,
            "keys": keys, "topics": topics, "queues": queues, "operations": operations,
            "reason": reason, "mode": mode, "on_failure": on_failure, "priority": priority,
            "version": version, "timeout_ms": in_ms("rule_timeout", rule_timeout),
            "covers_handlers": covers_handlers,
        }  # fmt: skip
        rule = {key: value for key, value in table.items() if value is not None}
        return bool(await self._requesting.request("veto.set", [rule], **wait))

    async def list(self, **wait: Unpack[TimeoutOptions]) -> Rows:
        """Return all rules, each as `info` returns it."""
        return list(await self._requesting.request("veto.list", **wait))

    async def info(self, name: str, **wait: Unpack[TimeoutOptions]) -> Details:
        """Return a rule with its counts and last violation. Raises Rejected("unknown_rule")."""
        rules = {rule["name"]: rule for rule in await self.list(**wait)}
        if name not in rules:
            from tremula.events.topics import did_you_mean  # slow to import

            hint = did_you_mean(name, [*rules])
            raise Rejected("unknown_rule", f'there is no veto rule "{name}"{hint}')
        return rules[name]

    async def enable(self, name: str, **wait: Unpack[TimeoutOptions]) -> bool:
        """Enable a rule. Return False if it was already enabled."""
        return bool(await self._requesting.request("veto.enable", [name], **wait))

    async def disable(self, name: str, **wait: Unpack[TimeoutOptions]) -> bool:
        """Disable a rule, even one from a file. Return False if it was already disabled."""
        return bool(await self._requesting.request("veto.disable", [name], **wait))

    async def remove(self, name: str, **wait: Unpack[TimeoutOptions]) -> None:
        """Delete a rule that `set` created."""
        await self._requesting.request("veto.remove", [name], **wait)
