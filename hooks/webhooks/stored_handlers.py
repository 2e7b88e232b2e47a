"""Turn the replicated webhooks into handler definitions for one node.

A stored definition is parsed like a table in a configuration file.

Most webhooks run *on demand*: the node calls `handler_of` when one has events. The others are
*resident*, and always loaded. If a handler in the node's own files has a webhook's name, only one
of the two runs (`_is_taken`). An *owner* is a customer that has its own namespace of webhooks.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.handlers import parse_handler
from hooks.configuration.stored_webhook_settings import StoredWebhookSettings, content_keys
from hooks.configuration.terms import Problem
from hooks.limits import HookLimits
from hooks.ports import ClusterPort
from hooks.replicated import owners, registrations
from hooks.replicated.handler_groups import WEBHOOK_PREFIX
from hooks.webhooks import state as webhook_state
from hooks.webhooks.state import Contents, StoredWebhook

KEPT: Final = "kept by the cluster"
"""The placeholder for a file name whose content is in the replicated state."""
RESERVED_KEYS: Final = (
    "name", "type", "version", "renamed_from", "enabled", "required", "max_hops", "on_reset",
    "overlap",
)  # fmt: skip
"""Keys that the cluster sets itself, and that a stored definition may not have."""
_NO_KEYS: Final = (  # a stored policy has no place for it, and an owner's grants do not cover it
    "only a webhook in a configuration file can have it: add a [[hooks.handlers]] table with"
    ' type = "webhook" there. For only the changes, use pattern = "hooks.kv.>" and a filter such as'
    ' event.key.startsWith("accounts/")'
)
JOB_KEYS: Final = ("queue", "job", "job_priority", "execution_mode")


class StoredWebhookHandlers:
    """Provides a node's handlers for the replicated webhooks."""

    def __init__(
        self, port: ClusterPort, limits: HookLimits, others: Collection[str], *, is_enabled: bool
    ) -> None:
        """`others` are the names of the node's own handlers. See `taken_names`."""
        self.is_enabled = is_enabled
        self._port = port
        self._limits = limits
        self._others = others
        self._resident: dict[str, tuple[StoredWebhook, HandlerDefinition | None]] = {}
        self._invalid: dict[str, StoredWebhook] = {}  # so that each is logged only once

    def resident(self) -> tuple[HandlerDefinition, ...]:
        """Return the handlers that do not run on demand. Parse only those that have changed."""
        if not self.is_enabled:
            return ()
        known, self._resident = self._resident, {}
        for webhook in webhook_state.load_resident(self._port.connection):
            before, handler = known.get(webhook.id, (None, None))
            handler = handler if before == webhook else self.handler_of(webhook)
            self._resident[webhook.id] = webhook, handler
        return tuple(handler for _, handler in self._resident.values() if handler is not None)

    def is_resident(self, name: str) -> bool:
        """Return whether the last call of `resident` found this webhook."""
        return name in self._resident

    def may_run(self, name: str) -> bool:
        """Return whether this node runs a stored webhook of this name, as far as it knows."""
        is_replaced = name in self._others and not self._is_taken(name)
        return self.is_enabled and not is_replaced and name not in self._invalid

    def taken_names(self) -> list[str]:
        """Return the names of the node's own handlers that belong to a webhook or an owner."""
        return sorted(filter(self._is_taken, self._others))

    def _is_taken(self, name: str) -> bool:
        """Return whether a webhook or an owner has this name, so that a file's handler may not.

        A handler keeps a name that it has already registered.
        """
        if not name.startswith(WEBHOOK_PREFIX):
            return False
        connection = self._port.connection
        if (known := registrations.find(connection, name)) is None:
            return owners.namespace_of(name.removeprefix(WEBHOOK_PREFIX)) is not None
        return known.is_webhook or owners.find(connection, name) is not None

    def handler_of(self, webhook: StoredWebhook) -> HandlerDefinition | None:
        """Return a webhook's handler, or None if this node does not run it."""
        if self._invalid.get(webhook.id) != webhook:
            self._invalid.pop(webhook.id, None)
        if not self.may_run(webhook.id):
            return None
        handler, problems = build_handler(
            webhook.id, webhook.version, webhook.definition, webhook.contents, self._limits
        )
        if handler is None:  # written by a newer release, or over this node's limits
            self._invalid[webhook.id] = webhook
            reason = "; ".join(map(str, problems))
            self._port.log.error("webhook not run on this node", webhook=webhook.id, reason=reason)
        return handler


def build_handler(
    endpoint_id: str,
    version: int,
    definition: Mapping[str, Any],
    contents: Contents,
    limits: HookLimits,
) -> tuple[HandlerDefinition | None, list[Problem]]:
    """Return a webhook's handler, or None and all of its problems."""
    names_by_file = {file: name for name, file in content_keys().items()}
    for key in definition:
        if (instead := names_by_file.get(key)) is not None:
            return None, [Problem((key,), "a stored webhook cannot refer to a file", instead)]
        if key in RESERVED_KEYS:
            return None, [Problem((key,), "the cluster sets this key itself")]
        if key in JOB_KEYS:
            return None, [Problem((key,), "only a handler in a configuration file can use jobs")]
        if key == "keys":
            return None, [Problem((key,), _NO_KEYS)]
    table = {
        **dict.fromkeys(contents, KEPT),
        **definition,
        "name": endpoint_id,
        "type": HandlerType.WEBHOOK,
        "version": version,
    }
    owner = table.pop(owners.KEY, None)
    handler, problems = parse_handler(table, limits=limits, is_protocol=True)
    if handler is None:
        return None, problems
    given = handler.settings
    assert given is not None, "it is a webhook"
    settings = StoredWebhookSettings(
        **{name: getattr(given, name) for name in given.declared_keys()},
        endpoint_id=endpoint_id,
        owner=owner,
        contents=contents,
    )
    return replace(handler, settings=settings), []
