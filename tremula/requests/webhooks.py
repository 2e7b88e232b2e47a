"""Requests for webhooks that are stored in the cluster.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED).

row.py explains all keywords. The main ones here are:

- `since`: the version of the log format that introduced the operation.
- `revocable`: the operation can be rejected after it began to write, and is then rolled back.
- `also`: a rule for further grants, such as reading the events that the request affects.
- `for_owner`: a rule that admits a tenant, for its own webhooks.
- `redact`: a rule that hides what the caller may not read; `[name]` applies to each row.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tremula.requests.row import (
    ACTION,
    BOUNDED,
    GROWS,
    INTERNAL,
    MUTATION,
    PAGE,
    QUERY,
    READ,
    SEARCH,
    Request,
)

if TYPE_CHECKING:
    from tremula.requests.types import webhooks as t
    from tremula.requests.types.base import AfterName, Count, Done, Level, Limit, Start


@Request(
    "webhook.create",
    ACTION,
    "cluster.features.webhooks.admin:create",
    "webhook.create()",
    GROWS,
    for_owner="create",
    gets_authorizer=True,
)
def webhook_create(
    definition: t.WebhookDefinition, options: t.WebhookOptions | None = None
) -> t.CreatedWebhook:
    """Create a webhook. Instead of a key that ends in `_file`, pass the file's content without that
    suffix."""


@Request(
    "webhook.update",
    ACTION,
    "cluster.features.webhooks.admin:update",
    "webhook()",
    GROWS,
    redact="webhook",
    for_owner="change",
    gets_authorizer=True,
)
def webhook_update(
    webhook: str, definition: t.WebhookDefinition, options: t.WebhookOptions | None = None
) -> t.UpdatedWebhook:
    """Change the given keys of a webhook, and only the given fields of `headers` and `selector`. An
    empty table replaces the old one."""


@Request(
    "webhook.rotate",
    ACTION,
    "cluster.features.webhooks.admin:rotate",
    "webhook()",
    BOUNDED,
    redact="webhook",
    for_owner="change",
)
def webhook_rotate(
    webhook: str, overlap_ms: Count | None = None, secret: str | None = None
) -> t.RotatedWebhook:
    """Replace the signing secret. The old one also signs for `overlap_ms`, by default one day."""


@Request(
    "webhook.enable",
    ACTION,
    "cluster.features.webhooks.admin:enable",
    "handlers",
    BOUNDED,
    also="start",
    redact="webhook",
    for_owner="send",
)
def webhook_enable(webhook: str, start: Start | None = None) -> t.Webhook:
    """Enable a webhook, by default at its current position. `hook.disable` disables it."""


@Request(
    "webhook.delete",
    MUTATION,
    "hooks.webhooks.state:delete",
    "handlers",
    BOUNDED,
    since=9,
    revocable=True,
    also="handler contents",
    for_owner="own",
)
def webhook_delete(webhook: str) -> Done:
    """Delete a webhook and its secrets."""


@Request(
    "webhook.list",
    SEARCH,
    "cluster.features.webhooks.queries:list_",
    "observe",
    redact="[webhook]",
    for_owner="list",
    paged_by="webhook",
)
def webhook_list(
    level: Level | None = None,
    after: AfterName | None = None,
    limit: Limit | None = None,
    search: t.Search | None = None,
    owner: t.Owners | None = None,
) -> list[t.Webhook]:
    """List the webhooks by id; without `limit`, all of them."""


@Request(
    "webhook.show",
    READ,
    "cluster.features.webhooks.queries:show",
    "observe",
    redact="webhook",
    for_owner="own",
)
def webhook_show(webhook: str) -> t.Webhook:
    """Describe a webhook."""


@Request(
    "webhook.test",
    ACTION,
    "cluster.features.webhooks.admin:test",
    "webhook.test()",
    BOUNDED,
    for_owner="test",
)
def webhook_test(webhook: str, event: t.SampleEvent | None = None) -> t.TestDelivery:
    """Send a synthetic event to the receiver."""


@Request(
    "webhook.deliveries",
    PAGE,
    "cluster.features.webhooks.queries:deliveries_",
    "observe",
    redact="[delivery]",
    for_owner="own",
)
def webhook_deliveries(
    webhook: str, before: Count | None = None, limit: Limit | None = None
) -> list[t.Delivery]:
    """List the recent delivery attempts, newest first."""


@Request(
    "webhook.answer",
    PAGE,
    "cluster.features.webhooks.queries:answer",
    "webhook.answer()",
    for_owner="own",
)
def webhook_answer(webhook: str, number: Count) -> bytes:
    """Return the start of the receiver's response to a delivery."""


@Request(
    "webhook.request",
    QUERY,
    "cluster.features.webhooks.sent_request:rebuild",
    "webhook.test()",
    also="handler contents",
    for_owner="send",
)
def webhook_request(webhook: str, number: Count) -> t.RebuiltRequest:
    """Rebuild the request of a delivery from its event and the webhook's current settings."""


@Request(
    "webhook.resend",
    ACTION,
    "cluster.features.webhooks.admin:resend",
    "handlers",
    GROWS,
    also="handler contents",
    for_owner="send",
)
def webhook_resend(webhook: str, revision: Count) -> t.Resent:
    """Send one event again."""


@Request(
    "webhook.recover",
    ACTION,
    "cluster.features.webhooks.admin:recover",
    "handlers",
    GROWS,
    also="handler contents",
    for_owner="send",
)
def webhook_recover(webhook: str, since_ms: Count) -> t.Recovered:
    """Send all events again that became dead letters since a given time."""


@Request(
    "webhook.add",
    INTERNAL,
    "hooks.webhooks.state:define",
    "",
    GROWS,
    since=9,
    revocable=True,
    audit="webhook.create",
)
def webhook_add(
    webhook: str,
    node: str,
    policy: dict[str, Any],
    definition: t.WebhookDefinition,
    contents: t.Contents,
    is_verified: bool | None = None,
    is_by_owner: bool | None = None,
) -> int:
    """Store a new webhook. The limits for owners apply if `is_by_owner`."""


@Request(
    "webhook.change",
    INTERNAL,
    "hooks.webhooks.state:define",
    "",
    GROWS,
    since=9,
    revocable=True,
    audit="webhook.update",
)
def webhook_change(
    webhook: str,
    node: str,
    policy: dict[str, Any],
    definition: t.WebhookDefinition,
    contents: t.Contents,
    is_verified: bool | None = None,
) -> int:
    """Store the next version of a webhook."""


@Request(
    "webhook.rekey",
    INTERNAL,
    "hooks.webhooks.state:define",
    "",
    BOUNDED,
    since=9,
    revocable=True,
    audit="webhook.rotate",
)
def webhook_rekey(
    webhook: str,
    node: str,
    policy: dict[str, Any],
    definition: t.WebhookDefinition,
    contents: t.Contents,
    is_verified: bool | None = None,
) -> int:
    """Store a webhook with a new secret."""


@Request(
    "webhook.verified",
    INTERNAL,
    "hooks.webhooks.state:mark_verified",
    "",
    BOUNDED,
    since=9,
    audit="webhook.enable",
)
def webhook_verified(webhook: str, version: Count) -> bool:
    """Record that the receiver has proved that it knows the secret."""


@Request("webhook.abandon", INTERNAL, "hooks.replicated.abandoned:abandon", "", BOUNDED, since=10)
def webhook_abandon(steady_ms: Count, names: list[str]) -> int:
    """Stop retention from waiting for some webhooks that have been disabled since a time."""
