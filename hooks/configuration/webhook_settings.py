"""Settings of `webhook` handlers, which send each event as a signed HTTP request."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from enum import StrEnum
from typing import Any, ClassVar, Final
from urllib.parse import urlsplit

from hooks.configuration.backoff_settings import BackoffSettings, backoff_setting
from hooks.configuration.parsers import (
    boolean,
    choice,
    integer,
    is_integer,
    path_string,
    sorted_items,
    string,
    string_table,
)
from hooks.configuration.tables import TableReader, parser, setting

_TIMEOUT_MS: Final = 15_000
_BREAKER_FAILURES: Final = 10
_SECOND, _MINUTE, _HOUR = 1_000, 60_000, 3_600_000
SCHEDULE_MS: Final = (
    5 * _SECOND, 5 * _MINUTE, 30 * _MINUTE, 2 * _HOUR, 5 * _HOUR, 10 * _HOUR, 14 * _HOUR,
    20 * _HOUR, 24 * _HOUR,
)  # fmt: skip
"""The backoff that Standard Webhooks recommends. It covers an outage of three days."""
GONE: Final = 410
STATUS_CLASSES: Final = ("3xx", "4xx", "5xx")
TRANSIENT_STATUSES: Final = (408, 425, 429)
"""These statuses invite a retry, so a status class does not include them."""
DISABLE_AFTER_MS: Final = 120 * _HOUR
"""Five days of continuous failure, as in Svix. This is longer than the retries of one event."""
DISABLE_AFTER_MS_MAX: Final = 365 * 24 * _HOUR
_RESERVED_HEADERS: Final = (
    "host", "content-length", "transfer-encoding", "connection", "content-type",
)  # fmt: skip
BODY_BYTES_MAX: Final = 8 * 1024 * 1024
"""The default size limit of a request body. The largest value fits, even fully escaped."""
TOKEN: Final = "{token}"
"""The placeholder for the content of `token_file` in a URL, a header or a template."""


class Form(StrEnum):
    """The format of a request body."""

    STANDARD = "standard"  # {"type", "timestamp", "data"}, as in Standard Webhooks
    CLOUDEVENTS = "cloudevents"  # a CloudEvent in JSON
    BINARY = "cloudevents-binary"  # a CloudEvent with attributes as headers and data as the body


class Template(StrEnum):
    """The built-in body templates in hooks/webhooks/templates."""

    SLACK = "slack"
    TEAMS = "teams"
    PAGERDUTY = "pagerduty"


def url_problem(url: str) -> str | None:
    """Return what is wrong with a receiver's URL, or None."""
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError as error:
        return str(error)
    if parts.scheme not in ("https", "http") or not parts.hostname or port == 0:
        return "expected a URL such as https://example.com/hook"
    if parts.username is not None:
        return "the URL must not contain a user name or password, because it is shown and logged"
    if "{" in parts.netloc:
        return f"{TOKEN} is not allowed in the host, which is not secret; put it in the path"
    if not url.isascii() or url.split() != [url]:
        return (
            "only ASCII characters and no spaces are allowed: percent-encode the others,"
            " and write such a host as xn--..."
        )
    return None


def is_final(status: int, finals: Sequence[int | str]) -> bool:
    """Return whether a status is a permanent failure according to `final_statuses`."""
    return status in finals or (f"{status // 100}xx" in finals and status not in TRANSIENT_STATUSES)


def _headers_problem(headers: Mapping[str, str]) -> str | None:
    for name, content in headers.items():
        if not name.isascii() or not name.replace("-", "").replace("_", "").isalnum():
            return f"{name!r} is not a valid header name"
        if name.lower() in _RESERVED_HEADERS or name.lower().startswith("webhook-"):
            return f"{name} is set by the node"
        if not content.isascii() or not content.isprintable():
            return f"{name}: expected printable ASCII"
    return None


@parser("array of statuses")
def _statuses(value: object, reader: TableReader) -> tuple[int | str, ...]:
    if not isinstance(value, list | tuple) or not all(
        is_integer(each, 300, 599) or each in STATUS_CLASSES for each in value
    ):
        raise ValueError('expected an array of statuses from 300 to 599, or classes such as "4xx"')
    return tuple(sorted(set(value), key=str))


_url: Final = string.checked(url_problem)


def _secret_file(description: str) -> str | None:
    return setting(path_string, None, description, is_secret=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class WebhookSettings(BackoffSettings):
    """The handler sends an HTTP request. It defaults to `timeout = "15s"`,
    `breaker_failures = 10` and one retry for each delay of its `backoff`."""

    required_key: ClassVar = "url"

    url: str | None = setting(_url, None, "The URL of the receiver.")
    secret_file: str | None = _secret_file("A file with signing secrets, one per line.")
    token_file: str | None = _secret_file(
        "A file with a token. It replaces `{token}` in the URL, a header or the template, or else"
        " it is sent as `Authorization: Bearer`."
    )
    basic_auth_file: str | None = _secret_file(
        "A file with a line `NAME:PASSWORD` for `Authorization: Basic`."
    )
    headers: tuple[tuple[str, str], ...] = setting(
        string_table.checked(_headers_problem).then(sorted_items),
        (),
        "Extra headers for every request.",
    )
    form: Form = setting(choice(Form), Form.STANDARD, "The format of the body.")
    template: Template | None = setting(
        choice(Template), None, "A built-in body template for a service with its own format."
    )
    body_file: str | None = setting(path_string, None, "A custom body template.")
    gateway_url: str | None = setting(
        _url, None, "Send the event's URL at this gateway instead of the event's data."
    )
    body_bytes_max: int = setting(
        integer(1, BODY_BYTES_MAX), BODY_BYTES_MAX, "An event with a larger body fails permanently."
    )
    final_statuses: tuple[int | str, ...] = setting(
        _statuses,
        (GONE,),
        'Statuses that are not retried. `"4xx"` means that class except 408, 425 and 429.',
    )
    retry_pauses: tuple[int, ...] = backoff_setting(SCHEDULE_MS)
    disable_after_ms: int = setting(
        integer(0, DISABLE_AFTER_MS_MAX),
        DISABLE_AFTER_MS,
        "Disable the handler, after a warning, if the receiver fails for this long. 0 means never.",
    )
    disable_on_gone: bool = setting(
        boolean, False, "Disable the handler when the receiver responds with 410. The event waits."
    )

    @classmethod
    def add_defaults(cls, values: dict[str, Any]) -> None:
        values.setdefault("timeout_ms", _TIMEOUT_MS)
        values.setdefault("retry_count", len(values.get("retry_pauses", SCHEDULE_MS)))
        values.setdefault("breaker_failures", _BREAKER_FAILURES)

    def for_host(self) -> dict[str, Any]:
        """Return the fields without the deep copy of `asdict`. Hot path."""
        return {each.name: getattr(self, each.name) for each in fields(self)}

    @classmethod
    def check(cls, reader: TableReader) -> None:
        values = reader.values
        bodies = [key for key in ("template", "body_file", "form") if values.get(key)]
        if len(bodies) > 1:
            reader.problem(bodies[1], f"cannot be combined with {bodies[0]}: both define the body")
        has_template = bodies[:1] in (["template"], ["body_file"])
        if values.get("batch_max", 1) > 1 and (has_template or values.get("form") is Form.BINARY):
            reader.problem("batch_max", "must be 1: a body in this format holds only one event")
        headers = dict(values.get("headers") or ())
        has_placeholder = has_template or any(
            TOKEN in str(text) for text in (values.get("url"), *headers.values())
        )
        if values.get("token_file") and values.get("basic_auth_file") and not has_placeholder:
            reader.problem("basic_auth_file", "token_file already sets the Authorization header")
        for key in ("basic_auth_file", *(() if has_placeholder else ("token_file",))):
            if values.get(key) and "authorization" in map(str.lower, headers):
                reader.problem(key, "headers already sets the Authorization header")
