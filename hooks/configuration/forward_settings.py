"""Handlers of type forward: another cluster gets events, or keys, as well."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from hooks.configuration.parsers import TableReader, text
from hooks.configuration.terms import OnFailure, OrderBy
from hooks.configuration.type_settings import (
    KEYS_PATTERN,
    TypeSettings,
    key_filter,
    prefix_problem,
    setting,
)
from pubsub.topics import is_reserved, patterns_overlap, validate_pattern, validate_topic

_TIMEOUT_MS: Final = 30_000
_BATCH_MAX: Final = 128
_OWN: Final = "hooks.>"
_SAID_BY_KEYS: Final = ("pattern", "filter", "target_topic", "debounce_ms", "throttle_ms")


def _topic(reader: TableReader, key: str, value: object) -> object:
    """A topic, or `PREFIX.>`, below which the event's own follows."""
    found = text(reader, key, value)
    if found is None:
        return None
    check = validate_pattern if found.endswith(".>") and "*" not in found else validate_topic
    if wrong := check(found):
        reader.problem(key, wrong)
        return None
    if is_reserved(found):
        reader.problem(key, 'topics below "hooks." belong to the other cluster itself')
        return None
    return found


def _keys(reader: TableReader, key: str, value: object) -> object:
    """The prefix of keys. A wrong one stays, or its pattern would be missed as well."""
    found = text(reader, key, value)
    if found is not None and (wrong := prefix_problem(found)):
        reader.problem(key, wrong)
    return found


@dataclass(frozen=True, slots=True, kw_only=True)
class ForwardSettings(TypeSettings):
    """Which cluster, and what the events are called there."""

    needed: ClassVar = "target_cluster"

    target_cluster: str | None = setting(text, None)  # HOST:PORT,... of its nodes
    target_topic: str | None = setting(_topic, None)  # None: the same as here
    keys: str | None = setting(_keys, None)  # in place of events: the keys below this prefix
    target_token_file: str | None = setting(text, None, is_path=True, is_secret=True)
    target_ca: str | None = setting(text, None, is_path=True)  # turns TLS on
    target_certificate: str | None = setting(text, None, is_path=True)
    target_key: str | None = setting(text, None, is_path=True, is_secret=True)

    @classmethod
    def complete(cls, values: dict[str, Any]) -> None:
        values.setdefault("timeout_ms", _TIMEOUT_MS)
        values.setdefault("order_by", OrderBy.HANDLER)
        values.setdefault("on_failure", OnFailure.BLOCK)  # the other cluster will be back
        if prefix := values.get("keys"):
            values.setdefault("pattern", KEYS_PATTERN)
            values.setdefault("filter", key_filter(prefix))
            values.setdefault("start", "earliest")  # any event of the past has all keys copied
        if not (values.get("debounce_ms") or values.get("throttle_ms")):
            values.setdefault("batch_max", _BATCH_MAX)

    @classmethod
    def relate(cls, reader: TableReader, values: Mapping[str, Any]) -> None:
        if values.get("order_by") not in (None, OrderBy.HANDLER):
            reader.problem("order_by", 'what was forwarded is one place in the log: "handler"')
        if "keys" in reader.table:
            for key in _SAID_BY_KEYS:
                if key in reader.table:
                    reader.problem(key, "keys already says what the other cluster gets")
        pattern = values.get("pattern")
        is_whole = isinstance(pattern, str) and validate_pattern(pattern) is None
        is_whole = is_whole and "keys" not in reader.table
        if is_whole and patterns_overlap(str(pattern), _OWN) and "target_topic" not in values:
            message = f'is missing: the pattern has topics of "{_OWN}", where nobody else publishes'
            reader.problem("target_topic", message)
        if bool(values.get("target_certificate")) != bool(values.get("target_key")):
            reader.problem("target_certificate", "target_certificate and target_key go together")
        if values.get("target_certificate") and not values.get("target_ca"):
            reader.problem("target_ca", "is missing: a certificate needs it beside it")
