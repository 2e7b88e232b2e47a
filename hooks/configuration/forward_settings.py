"""Settings of `forward` handlers, which copy events or keys to another cluster."""

from dataclasses import dataclass
from typing import Any, ClassVar, Final

from hooks.configuration import parsers
from hooks.configuration.parsers import path_string, size_problem, string
from hooks.configuration.tables import TableReader, setting
from hooks.configuration.terms import OnFailure, OrderBy
from hooks.configuration.type_settings import (
    KEYS_PATTERN,
    PREFIX_BYTES_MAX,
    TypeSettings,
    key_filter,
)
from tremula.events.topics import patterns_overlap

_TIMEOUT_MS: Final = 30_000
_BATCH_MAX: Final = 128
_SYSTEM: Final = "hooks.>"
_EXCLUDED_BY_KEYS: Final = ("pattern", "filter", "target_topic", "debounce_ms", "throttle_ms")


@dataclass(frozen=True, slots=True, kw_only=True)
class ForwardSettings(TypeSettings):
    """The handler copies events or keys to another cluster. It defaults to `order_by = "handler"`,
    `on_failure = "block"`, `batch_max = 128` and `timeout = "30s"`."""

    required_key: ClassVar = "target_cluster"

    target_cluster: str | None = setting(
        string, None, "The client addresses of the target cluster, as `HOST:PORT,...`."
    )
    target_topic: str | None = setting(
        parsers.target_topic,
        None,
        "The topic in the target cluster; by default the event's own. With `PREFIX.>`, the event's"
        " topic is appended to the prefix.",
    )
    keys: str | None = setting(
        string,
        None,
        "Copy the keys with this prefix instead of events. The handler then has no `pattern`, and"
        ' `start` defaults to `"earliest"`.',
    )
    target_token_file: str | None = setting(
        path_string, None, "A file with a token of the target cluster.", is_secret=True
    )
    target_ca: str | None = setting(
        path_string, None, "The CA certificate of the target cluster. Enables TLS."
    )
    target_certificate: str | None = setting(
        path_string, None, "A client certificate for the target cluster."
    )
    target_key: str | None = setting(
        path_string, None, "The private key of `target_certificate`.", is_secret=True
    )

    @classmethod
    def add_defaults(cls, values: dict[str, Any]) -> None:
        values.setdefault("timeout_ms", _TIMEOUT_MS)
        values.setdefault("order_by", OrderBy.HANDLER)
        values.setdefault("on_failure", OnFailure.BLOCK)  # wait until the target cluster is back
        if prefix := values.get("keys"):
            values.setdefault("pattern", KEYS_PATTERN)
            values.setdefault("filter", key_filter(prefix))
            values.setdefault("start", "earliest")  # any past event triggers the initial copy
        if not (values.get("debounce_ms") or values.get("throttle_ms")):
            values.setdefault("batch_max", _BATCH_MAX)

    @classmethod
    def check(cls, reader: TableReader) -> None:
        values = reader.values
        if values["order_by"] is not OrderBy.HANDLER:
            reader.problem("order_by", 'must be "handler": forwarding tracks one log position')
        if "keys" in reader.table:
            # Not in the parser: without a value for `keys`, `pattern` would be reported as missing.
            if problem := size_problem(values.get("keys", ""), PREFIX_BYTES_MAX):
                reader.problem("keys", problem)
            for key in _EXCLUDED_BY_KEYS:
                if key in reader.table:
                    reader.problem(key, "cannot be combined with keys")
        has_topic = "keys" in reader.table or "target_topic" in values
        if not has_topic and "pattern" in values and patterns_overlap(values["pattern"], _SYSTEM):
            message = f'is required: the pattern matches reserved topics ("{_SYSTEM}")'
            reader.problem("target_topic", message)
        if bool(values.get("target_certificate")) != bool(values.get("target_key")):
            reader.problem("target_certificate", "set both target_certificate and target_key")
        if values.get("target_certificate") and not values.get("target_ca"):
            reader.problem("target_ca", "is required with target_certificate")
