"""Decide what a support bundle may contain. Any text that is not listed here is redacted.

A new configuration key or check is therefore safe without a change to this module.
"""

from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from pathlib import PurePath
from typing import Any, Final

from cluster.core.system.findings import QuotingDetail
from hooks.configuration.terms import Rate
from tremula.events.topics import Pattern
from tremula.net.address import Address

REDACTED: Final = "[redacted]"
_TEXT_KEYS: Final = frozenset(
    (
        "after", "allow_env", "cors_origins", "env", "handler_id", "hosts", "modules", "name",
        "open_networks", "publish_topics", "queue", "queues", "start", "topic", "topics",
        "owner_networks", "trusted_proxies", "type",
    )
)  # fmt: skip
"""Configuration keys whose text is a name. Paths and choices are recognized by their
`ConfigKey`."""
_PLAIN_CHECKS: Final = frozenset(
    (
        "access", "backup", "certificate", "clock", "descriptors", "disk", "gateway", "groups",
        "jobs", "log", "members", "paused", "permissions", "retention", "state", "tokens",
        "tracing",
    )
)  # fmt: skip
"""Checks whose findings never quote a handler's error, a condition, a URL or stored data."""


def safe_setting(value: object, is_text_allowed: bool = False) -> Any:
    """Return a configuration object as JSON data, without any text that could be a secret."""
    if isinstance(value, Enum):
        return value.value
    if value is None or isinstance(value, bool | int | float):
        return value
    if isinstance(value, Address | PurePath):
        return str(value)
    if isinstance(value, Pattern):
        return value.text
    if isinstance(value, Rate):
        return value._asdict()
    if is_dataclass(value):
        return {
            each.name: safe_setting(
                getattr(value, each.name), _allows_text(each.name, each.metadata)
            )
            for each in fields(value)
        }
    if isinstance(value, str) and (is_text_allowed or not value):
        return value
    if isinstance(value, tuple | list) and (is_text_allowed or all(map(is_dataclass, value))):
        return [safe_setting(each, is_text_allowed) for each in value]
    return {} if isinstance(value, Mapping) and not value else REDACTED


def _allows_text(name: str, metadata: Mapping[str, Any]) -> bool:
    key = metadata.get("key")
    is_known = key is not None and (key.parser.is_path or key.parser.type.startswith("one of"))
    return is_known or name in _TEXT_KEYS


def safe_finding(finding: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a finding, without a detail that may quote a secret."""
    detail = finding["detail"]
    if isinstance(detail, QuotingDetail):
        detail = detail.summary
    elif finding["check"] not in _PLAIN_CHECKS:
        detail = REDACTED
    return {**finding, "detail": detail}
