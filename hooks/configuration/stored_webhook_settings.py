"""Settings of a webhook that is stored in the cluster instead of a configuration file.

Where a configuration file names a file (`secret_file`), a stored webhook holds the content itself,
under a key without the suffix (`secret`). Listings never show this content. Pure code, no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from hooks.configuration.webhook_settings import WebhookSettings

FILE: Final = "_file"


def content_keys() -> dict[str, str]:
    """Map each key that holds content to the `_file` key that it replaces."""
    keys = WebhookSettings.declared_keys()
    return {name.removesuffix(FILE): name for name, key in keys.items() if key.parser.is_path}


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredWebhookSettings(WebhookSettings):
    """Webhook settings together with the content that replaces their files."""

    endpoint_id: str = field(default="")
    owner: str | None = field(default=None)
    is_asking: bool = field(default=False)  # send a verification challenge instead of an event
    contents: Mapping[str, Any] = field(default_factory=dict, repr=False)
    """The lines of each `_file` key, each with its expiry time or None."""
