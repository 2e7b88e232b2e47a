"""The grants that operators need for webhooks, and the redaction of deliveries.

The request table refers to the functions in `RULES` by name. Those in `needs` list the permissions
that a request requires, and those in `redactions` hide parts of its result. A receiver may echo an
event in its response, so errors and headers are shown only to callers who may read that event.
owner_permissions.py has the rules for tenants, who manage only their own webhooks.
"""

from typing import Final

import apsw
import msgpack

from cluster.core.access.arguments import Args
from cluster.core.access.event_permissions import ALL_DATA, needs_for_pattern
from cluster.core.access.permissions import as_text
from cluster.core.access.redaction import Row, without, without_reason
from cluster.core.access.rules import AccessRules, Needs, Quote, Redacting
from cluster.core.access.targets import named_target
from cluster.core.machine.access.grants import ALL_TOPICS, Need
from cluster.features.webhooks.owner_permissions import (
    OWNER_RULES,
    READ,
    needs_as_owner,
    needs_for_change,
)
from hooks.replicated import attempt_log, owners, registrations


def _change_webhook(args: Args, connection: apsw.Connection) -> Needs:
    """Require `handlers`, and read access to the webhook's events before and after the change."""
    yield Need("handlers")
    yield from needs_for_change(args, connection)
    definition = args.get("definition")  # only an update has one
    owner = definition.get(owners.KEY) if isinstance(definition, dict) else None
    if owner is not None and owners.find(connection, args.webhook) is None:
        # The owner will see all deliveries, and those of an earlier pattern may quote anything.
        handler = registrations.find(connection, args.webhook)
        if handler is not None and attempt_log.has_up_to(
            connection, args.webhook, handler.revision
        ):
            yield from ALL_DATA


def _create_webhook(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("handlers")
    yield from needs_for_pattern(as_text(args.definition.get("pattern", ALL_TOPICS)))


def _webhook_response(args: Args, connection: apsw.Connection) -> Needs:
    """Require a separate grant, because a receiver's response may be secret even from operators."""
    yield Need("webhooks.answers")


def _test_webhook(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("handlers")
    yield Need("webhooks.answers")


def _delivery(delivery: Row, request: Redacting, webhook: str | None = None) -> Row:
    """Hide the error and the receiver's headers unless the caller may read what was sent."""
    webhook = webhook or request.args.webhook
    if _is_own(owners.find(request.connection, webhook), request):
        return delivery  # its own receiver got the request, and wrote the response
    handler = registrations.find(request.connection, webhook)
    needs: Needs = ALL_DATA
    if handler is not None and delivery["revision"] > handler.revision:  # under this pattern
        needs = needs_for_pattern(msgpack.unpackb(handler.policy)["pattern"])
    return delivery if request.allows(needs) else without(delivery, "topic", "error", "headers")


def _webhook(webhook: Row, request: Redacting) -> Row:
    """Hide a webhook's last error, why it is disabled, and its actor, as the grants require."""
    last = webhook["last"] and _delivery(webhook["last"], request, webhook["webhook"])
    if not _is_own(webhook["owner"], request):
        return {**without_reason(webhook), "last": last}
    if not request.allows(needs_for_pattern(webhook["events"])):
        webhook = without_reason(webhook)
    return webhook if request.allows([Need("observe")]) else {**webhook, "actor": None}


def _is_own(owner: str | None, request: Redacting) -> bool:
    """Check whether the caller has a tenant's grant for the webhooks of this owner."""
    return owner is not None and request.allows([Need(READ, owner)])


RULES: Final = AccessRules(
    needs={
        "webhook()": _change_webhook,
        "webhook.create()": _create_webhook,
        "webhook.answer()": _webhook_response,
        "webhook.test()": _test_webhook,
    },
    targets=dict.fromkeys(("webhook()", "own", "send"), named_target("webhook")),
    redactions={"delivery": _delivery, "webhook": _webhook},
    quotes={
        "hooks.webhook.disabling": Quote(
            "handler since_ms until_ms error", "error", lambda _: ALL_DATA
        )
    },
    owner_rules=dict.fromkeys(OWNER_RULES, needs_as_owner),
)
