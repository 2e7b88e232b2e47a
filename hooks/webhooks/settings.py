"""Handlers of type webhook: each event is a signed HTTP request to a receiver outside."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, ClassVar, Final
from urllib.parse import urlsplit

from hooks.configuration.parsers import TableReader, choice, is_number, number, text
from hooks.configuration.type_settings import TypeSettings, setting
from hooks.limits import RETRY_PAUSE_MS_MAX, RETRY_PAUSES_MAX
from pubsub.durations import parse_duration

_TIMEOUT_MS: Final = 15_000
_BREAKER_FAILURES: Final = 10
_SECOND, _MINUTE, _HOUR = 1_000, 60_000, 3_600_000
SCHEDULE_MS: Final = (
    5 * _SECOND, 5 * _MINUTE, 30 * _MINUTE, 2 * _HOUR, 5 * _HOUR, 10 * _HOUR, 14 * _HOUR,
    20 * _HOUR, 24 * _HOUR,
)  # fmt: skip
"""The pauses that Standard Webhooks advises: a receiver may be gone for three days."""
GONE: Final = 410
CLASSES: Final = ("3xx", "4xx", "5xx")
PASSING: Final = (408, 425, 429)
"""Of a class, those that say themselves that another attempt may do."""
DISABLE_AFTER_MS: Final = 120 * _HOUR
"""Five days of nothing but failures, as with Svix: longer than the attempts at one event."""
DISABLE_AFTER_MS_MAX: Final = 365 * 24 * _HOUR
_OURS: Final = ("host", "content-length", "transfer-encoding", "connection", "content-type")


BODY_BYTES_MAX: Final = 8 * 1024 * 1024
"""Of a request, unless its handler says less: the largest value fits, whatever is escaped in it."""
TOKEN: Final = "{token}"
"""In an address, a header or a template: what `token_file` has."""


class Form(StrEnum):
    """What the body looks like."""

    STANDARD = "standard"  # {"type", "timestamp", "data"}, of Standard Webhooks
    CLOUDEVENTS = "cloudevents"  # a CloudEvent in JSON
    BINARY = "cloudevents-binary"  # its attributes as headers, its data as the body


class Template(StrEnum):
    """Receivers with a form of their own, whose templates lie in hooks/webhooks/templates."""

    SLACK = "slack"
    TEAMS = "teams"
    PAGERDUTY = "pagerduty"


def url_problem(url: str) -> str | None:
    """What is wrong with the address of a receiver, or None."""
    try:
        found = urlsplit(url)
        port = found.port
    except ValueError as error:
        return str(error)
    if found.scheme not in ("https", "http") or not found.hostname or port == 0:
        return "an address like https://example.com/hook is expected"
    if found.username is not None:
        return "no name and password belong into an address: it is shown and logged"
    if "{" in found.netloc:
        return f"{TOKEN} stands in the path: its host is no secret"
    if not url.isascii() or any(each.isspace() for each in url):
        return (
            "only ASCII characters and no spaces are allowed: percent-encode the others,"
            " and write such a host as xn--..."
        )
    return None


def is_final(status: int, finals: Sequence[int | str]) -> bool:
    """Whether another attempt cannot mend such an answer, by the `final_statuses` of a handler."""
    return status in finals or (f"{status // 100}xx" in finals and status not in PASSING)


def _url(reader: TableReader, key: str, value: object) -> object:
    found = text(reader, key, value)
    if found is not None and (wrong := url_problem(found)):
        reader.problem(key, wrong)
        return None
    return found


def _headers(reader: TableReader, key: str, value: object) -> tuple[tuple[str, str], ...] | None:
    if not isinstance(value, Mapping) or not all(isinstance(each, str) for each in value.values()):
        reader.problem(key, 'a table of texts is expected, like { X-Team = "a" }')
        return None
    for name, content in value.items():
        if not name or not name.isascii() or not name.replace("-", "").replace("_", "").isalnum():
            reader.problem(key, f"{name!r} is no name of a header")
        elif name.lower() in _OURS or name.lower().startswith("webhook-"):
            reader.problem(key, f"{name} is set by the node")
        elif not content.isascii() or not content.isprintable():
            reader.problem(key, f"{name}: printable ASCII is expected")
        else:
            continue
        return None
    return tuple(sorted(value.items()))


def _statuses(reader: TableReader, key: str, value: object) -> object:
    if not isinstance(value, list | tuple) or not all(
        is_number(each, 300, 599) or each in CLASSES for each in value
    ):
        reader.problem(key, 'a list of statuses from 300 to 599, or "4xx", is expected')
        return None
    return tuple(sorted(set(value), key=str))


def _pauses(reader: TableReader, key: str, value: object) -> object:
    try:
        found = tuple(parse_duration(each) for each in value)  # type: ignore[attr-defined]
    except (TypeError, ValueError, AttributeError):
        reader.problem(key, 'a list of durations is expected, like ["5s", "5m"]')
        return None
    if len(found) > RETRY_PAUSES_MAX or max(found, default=0) > RETRY_PAUSE_MS_MAX:
        days = RETRY_PAUSE_MS_MAX // (24 * _HOUR)
        reader.problem(key, f"at most {RETRY_PAUSES_MAX} pauses, each of at most {days}d")
        return None
    return found


@dataclass(frozen=True, slots=True, kw_only=True)
class WebhookSettings(TypeSettings):
    """Who receives, and in which form."""

    needed: ClassVar = "url"

    url: str | None = setting(_url, None)
    secret_file: str | None = setting(text, None, is_path=True, is_secret=True)  # one per line
    token_file: str | None = setting(text, None, is_path=True, is_secret=True)  # a bearer token
    basic_auth_file: str | None = setting(text, None, is_path=True, is_secret=True)  # NAME:PASSWORD
    headers: tuple[tuple[str, str], ...] = setting(_headers, ())
    form: Form = setting(choice(tuple(Form), Form), Form.STANDARD)  # noqa: RUF009 - as others
    template: Template | None = setting(choice(tuple(Template), Template), None)  # noqa: RUF009
    body_file: str | None = setting(text, None, is_path=True)
    gateway_url: str | None = setting(_url, None)  # where receivers read what they are told of
    body_bytes_max: int = setting(number(1, BODY_BYTES_MAX), BODY_BYTES_MAX)
    final_statuses: tuple[int | str, ...] = setting(
        _statuses, (GONE,)
    )  # that trying again cannot mend
    retry_pauses: tuple[int, ...] = setting(_pauses, SCHEDULE_MS)
    disable_after_ms: int = setting(number(0, DISABLE_AFTER_MS_MAX), DISABLE_AFTER_MS)  # 0: never

    @classmethod
    def complete(cls, values: dict[str, Any]) -> None:
        values.setdefault("timeout_ms", _TIMEOUT_MS)
        values.setdefault("retry_count", len(values.get("retry_pauses", SCHEDULE_MS)))
        values.setdefault("breaker_failures", _BREAKER_FAILURES)

    def pause_ms(self, attempt: int) -> int | None:
        pauses = self.retry_pauses
        return pauses[min(attempt, len(pauses)) - 1] if pauses else None

    @classmethod
    def relate(cls, reader: TableReader, values: Mapping[str, Any]) -> None:
        bodies = [key for key in ("template", "body_file", "form") if values.get(key)]
        if len(bodies) > 1:
            reader.problem(bodies[1], f"{bodies[0]} already says what the body looks like")
        has_template = bodies[:1] in (["template"], ["body_file"])
        if values.get("batch_max", 1) > 1 and (has_template or values.get("form") is Form.BINARY):
            reader.problem("batch_max", "a body of this form has one event")
        headers = dict(values.get("headers") or ())
        is_placed = has_template or any(
            TOKEN in str(text) for text in (values.get("url"), *headers.values())
        )
        if values.get("token_file") and values.get("basic_auth_file") and not is_placed:
            reader.problem("basic_auth_file", "token_file is the authorization already")
        for key in ("basic_auth_file", *(() if is_placed else ("token_file",))):
            if values.get(key) and "authorization" in map(str.lower, headers):
                reader.problem(key, "headers already have an authorization")
