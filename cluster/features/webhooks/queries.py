"""Read requests for webhooks and their delivery attempts. No response contains a secret."""

from itertools import islice
from typing import Any, Final

import apsw

from cluster.core.server.context import ReadContext
from cluster.core.server.listings import page_size
from hooks.configuration.definition import group_name
from hooks.replicated import abandoned, attempt_log, handler_groups, owners, pauses, registrations
from hooks.webhooks import state as webhook_state
from hooks.webhooks.state import StoredWebhook
from pubsub.group_state.group_tables import load_group
from tremula.errors import Rejected

DELIVERIES_PAGE_MAX: Final = 100


def list_(
    context: ReadContext,
    after: str | None,
    limit: int | None,
    search: str | None,
    owner: str | None,
    connection: apsw.Connection,
) -> list[dict[str, Any]]:
    """Handle `webhook.list`: return the details of webhooks, ordered by id."""
    now_ms, text = context.machine.wall_ms, (search or "").lower()
    webhooks = webhook_state.load(connection, after or "", owner.split(",") if owner else ())
    matching = (each for each in webhooks if text in _searched(each))
    page = islice(matching, page_size(limit) if limit else None)
    return [webhook_details(connection, webhook, now_ms) for webhook in page]


def _searched(webhook: StoredWebhook) -> str:
    fields = (webhook.definition.get(key, "") for key in ("url", "pattern", owners.KEY))
    return "\n".join((webhook.id, *fields)).lower()


def show(context: ReadContext, webhook: str) -> dict[str, Any]:
    """Handle `webhook.show`: return one webhook in the format of `webhook.list`."""
    connection = context.machine.connection
    found = webhook_state.find(connection, webhook)
    if found is None:
        raise Rejected.of(webhook_state.unknown(connection, webhook))
    return webhook_details(connection, found, context.machine.wall_ms)


def deliveries_(
    context: ReadContext, webhook: str, before: int | None, limit: int | None
) -> list[dict[str, Any]]:
    """Handle `webhook.deliveries`, newest first. This also covers webhooks defined in files."""
    machine = context.machine
    if registrations.find(machine.connection, webhook) is None:
        raise Rejected.of(webhook_state.unknown(machine.connection, webhook))
    limit = min(limit or DELIVERIES_PAGE_MAX, DELIVERIES_PAGE_MAX)
    return attempt_log.page(machine.connection, webhook, before, limit, machine.wall_ms)


def answer(context: ReadContext, webhook: str, number: int) -> bytes:
    """Handle `webhook.answer`: return the start of the receiver's response."""
    connection = context.machine.connection
    found = attempt_log.answer(connection, webhook, number)
    if found is None:
        detail = f'nothing is remembered of delivery {number} of "{webhook}"'
        raise Rejected("unknown_delivery", detail)
    return found


def webhook_details(
    connection: apsw.Connection, webhook: StoredWebhook, now_ms: int
) -> dict[str, Any]:
    """Return the details of a webhook that are visible to any caller who may list handlers."""
    registration = registrations.find(connection, webhook.id)
    group = load_group(connection, group_name(webhook.id))
    own_groups = handler_groups.of_handler(connection, webhook.id)
    last = attempt_log.page(connection, webhook.id, None, 1)
    return {
        "webhook": webhook.id,
        "owner": webhook.definition.get(owners.KEY),
        "version": webhook.version,
        "url": webhook.definition["url"],
        "events": webhook.definition["pattern"],
        "definition": webhook.definition,
        "secrets": {
            key: [until_ms for _, until_ms in versions if until_ms is None or until_ms > now_ms]
            for key, versions in webhook.contents.items()
        },
        "is_verified": webhook.is_verified,
        "enabled": registration is not None and bool(registration.enabled),
        "disabled_reason": None if registration is None else registration.disabled_reason,
        **abandoned.describe(connection, webhook.id),
        **pauses.describe(connection, own_groups, is_webhook=True),
        "dead_letters": 0 if group is None else group.dead_held,
        "failures": attempt_log.count_failures(connection, webhook.id),
        "last": last[0] if last else None,
        "created_ms": webhook.created_ms,
        "actor": webhook.actor,
    }
