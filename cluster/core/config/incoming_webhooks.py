"""The keys of `[[webhooks.incoming]]`: webhooks that the gateway publishes as events."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cluster.core.config.values import file_path
from hooks.configuration.parsers import any_string, array, boolean, choice, expected, target_topic
from hooks.configuration.tables import TableReader, parser, required, setting, table
from tremula.values.units import parse_duration

_RESERVED_PATHS: Final = ("/api/", "/ui/", "/livez", "/readyz")
_SENDERS: Final = ("github", "gitlab", "stripe", "slack", "shopify", "discord", "standard", "hmac")
REPLY_MS_MIN: Final = 100
REPLY_MS_MAX: Final = 60_000
CHATS: Final = ("discord", "slack")
CHAT_MS_MAX: Final = 2_500  # they wait for 3 s, including the network round trip


def _path_problem(text: str) -> str | None:
    is_plain = text.isascii() and text.replace("/", "").replace("-", "").replace("_", "").isalnum()
    if not text.startswith("/") or not is_plain or f"{text}/".startswith(_RESERVED_PATHS):
        return expected('a path such as "/hooks/github"', text)
    return None


@parser("duration")
def _reply_timeout(value: object, reader: TableReader) -> int:
    if not isinstance(value, str):
        raise ValueError(expected('a duration such as "2500ms"', value))
    milliseconds = parse_duration(value)
    if not REPLY_MS_MIN <= milliseconds <= REPLY_MS_MAX:
        raise ValueError(expected(f"a duration from {REPLY_MS_MIN} to {REPLY_MS_MAX} ms", value))
    return milliseconds


@dataclass(frozen=True, slots=True, kw_only=True)
class Incoming:
    """The URL path at which one sender's webhooks arrive, and how they are published."""

    path: str = required(any_string.checked(_path_problem), "The URL path at the gateway.")
    sender: str = required(choice(_SENDERS), "The signature scheme.")
    secret_file: Path = required(file_path, "A file with one secret per line.")
    topic: str = required(
        target_topic, "The topic. With `PREFIX.>`, the sender's name for the event is appended."
    )
    token_file: Path | None = setting(
        file_path, None, "A file with the token that publishes the events."
    )
    reply_within: int | None = setting(  # milliseconds
        _reply_timeout,
        None,
        "Wait this long for a reply to the event, and return it to the sender: 100 ms to 60 s, and"
        " at most 2500 ms for Slack and Discord.",
    )
    nested_topics: bool = setting(
        boolean,
        False,
        "Split the event's name into segments: `stripe.customer.created`, not"
        " `stripe.customer-created`.",
    )
    decode_forms: bool | None = setting(
        boolean, None, "Publish a URL-encoded form as JSON. Default: only for GitHub."
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class WebhooksSection:
    """The `[webhooks]` section."""

    incoming: tuple[Incoming, ...] = setting(
        array(table(Incoming)), (), "Webhooks of one sender, which the gateway publishes as events."
    )
