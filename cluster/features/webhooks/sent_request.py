"""Rebuild the request of a past delivery from its event and the webhook's current settings.

Request bodies are not stored: they would double the size of the log, and outlive an erasure.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

import apsw

from cluster.features.webhooks.admin import require_handler
from hooks.configuration.definition import group_name
from hooks.configuration.webhook_settings import WebhookSettings
from hooks.replicated import attempt_log
from hooks.webhooks import formats, secret_files, signing
from hooks.webhooks.request_record import body_fields
from pubsub import log
from pubsub.group_state import dead_letter_copies
from pubsub.group_state.group_tables import load_group
from tremula.errors import Rejected
from tremula.events.event import Event
from tremula.runtime.api.delivery import Delivery, to_delivery
from tremula.runtime.api.exceptions import Refused

if TYPE_CHECKING:
    from cluster.core.node.node import Node

SHOWN_BYTES_MAX: Final = 64 * 1024


async def rebuild(node: Node, webhook: str, number: int) -> dict[str, Any]:
    """Handle `webhook.request`. The caller may read only the webhook's current pattern."""
    connection, handler = node.machine.connection, require_handler(node, webhook)
    attempt = attempt_log.find(connection, webhook, number)
    if attempt is None:
        raise Rejected("unknown_delivery", f'"{webhook}" has no delivery {number} in its history')
    revision = attempt["revision"]
    event = log.event_at(connection, revision) or _dead_letter(connection, webhook, revision)
    if event is None:
        raise Rejected("unknown_event", f"retention has removed event {revision}")
    delivery = to_delivery(event)
    if not handler.matches(delivery.topic):
        detail = f'event {revision} does not match the current pattern "{handler.pattern.text}"'
        raise Rejected("unknown_event", detail)
    settings = WebhookSettings.of(handler.settings).for_host() | {"batch_max": handler.batch_max}
    preview = partial(_format, delivery, node.machine.cluster_id, settings)
    try:
        headers, body = await node.blocking(preview)
    except Refused as error:
        raise Rejected("limit_exceeded", str(error)) from None
    except OSError, ValueError:  # its text could quote the file
        raise Rejected("no_code", f"node {node.name} cannot read the body template") from None
    return {
        "headers": {**headers, **({signing.ID: attempt["id"]} if "id" in attempt else {})},
        **body_fields(body, SHOWN_BYTES_MAX),
        "bytes": len(body),
        "is_truncated": len(body) > SHOWN_BYTES_MAX,
    }


def _format(
    delivery: Delivery, cluster_id: str, settings: dict[str, Any]
) -> formats.RequestContent:
    """Return the headers and the body for an event, without credentials and signature."""
    template = secret_files.template(settings)
    written = formats.format_content([delivery], cluster_id, settings, template, "...")
    own = {name: text for name, text in settings["headers"] if name.lower() != "authorization"}
    return formats.RequestContent({**own, **written.headers}, written.body)


def _dead_letter(connection: apsw.Connection, webhook: str, revision: int) -> Event | None:
    group = load_group(connection, group_name(webhook))
    copy = group and dead_letter_copies.find(connection, group.id, revision)
    return copy.event if copy else None
