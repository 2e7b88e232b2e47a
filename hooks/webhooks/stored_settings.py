"""The settings of a webhook that the cluster itself knows: those of a file, without files.

Where a file names another one (`secret_file`), such a webhook has what would be in that one, and
the key is called like the thing (`secret`). It is a secret, and no listing has it. Deciding code.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final

from hooks.webhooks.settings import WebhookSettings

FILE: Final = "_file"


def kept_keys() -> dict[str, str]:
    """The keys that have a secret, and those of a file that they stand for."""
    return {
        each.name.removesuffix(FILE): each.name
        for each in fields(WebhookSettings)
        if each.metadata["is_path"]
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class EndpointSettings(WebhookSettings):
    """Who receives, and what stands in the place of files."""

    endpoint_id: str = field(default="")
    is_asking: bool = field(default=False)  # for a proof of the receiver, and sends it nothing
    contents: Mapping[str, Any] = field(default_factory=dict, repr=False)
    """By the key of the file: its lines, each with the time until which it counts, or None."""
