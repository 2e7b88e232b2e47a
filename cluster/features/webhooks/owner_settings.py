"""The settings that an owner may choose for its webhooks. Only an operator may change the others.

The others refer to other handlers or to nodes (`after`, `scope`), or decide how much of the
cluster a webhook can occupy (`priority`, `concurrency`, `on_failure`, `disable_after`).
"""

from collections.abc import Mapping
from typing import Any, Final

from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.stored_webhook_settings import StoredWebhookSettings
from hooks.limits import OWNER_RETRIES_MAX, OWNER_RETRY_DELAY_MS_MAX, OWNER_TIMEOUT_MS_MAX
from tremula.errors import Malformed

KEYS: Final = frozenset(
    (
        "owner", "url", "pattern", "filter", "headers", "form", "template", "gateway_url",
        "body_bytes_max", "final_statuses", "start", "order_by", "rate_limit", "batch_max",
        "timeout_ms", "retry_count", "retry_pauses", "backoff_max_ms", "disable_on_gone",
    )
)  # fmt: skip
"""An owner may also set the secret contents: `secret`, `token`, `basic_auth` and `body`."""
_HINT: Final = "without the grant `handlers`"


def check_keys(old: Mapping[str, Any], new: Mapping[str, Any]) -> None:
    """Raise Malformed if a change of a definition touches a key reserved for operators."""
    for key in sorted({*old, *new} - KEYS):
        if old.get(key) != new.get(key):
            raise Malformed(f"{key}: cannot be set {_HINT}")


def check_limits(old: Mapping[str, Any], new: Mapping[str, Any], built: HandlerDefinition) -> None:
    """Raise Malformed if a changed value exceeds its limit. `built` is the handler of `new`."""
    settings = StoredWebhookSettings.of(built.settings)
    pauses = settings.retry_pauses
    for key, what, value, limit in (
        ("timeout_ms", "ms", built.timeout_ms, OWNER_TIMEOUT_MS_MAX),
        ("retry_count", "retries", built.retry_count, OWNER_RETRIES_MAX),
        ("retry_pauses", "pauses", len(pauses), OWNER_RETRIES_MAX),
        ("retry_pauses", "ms for each pause", max(pauses, default=0), OWNER_RETRY_DELAY_MS_MAX),
        ("backoff_max_ms", "ms", settings.backoff_max_ms or 0, OWNER_RETRY_DELAY_MS_MAX),
    ):
        if old.get(key) != new.get(key) and value > limit:
            raise Malformed(f"{key}: at most {limit} {what} {_HINT}")
