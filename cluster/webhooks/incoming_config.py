"""[[webhooks.incoming]]: webhooks of others that the gateway publishes as events."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BeforeValidator, model_validator

from cluster.config.gateway import Incoming
from cluster.config.values import FilePath, Section, to_tuple
from pubsub.durations import parse_duration
from pubsub.topics import is_reserved, validate_pattern, validate_topic

_OURS = ("/api/", "/ui/", "/livez", "/readyz")
REPLY_MS_MIN = 100
REPLY_MS_MAX = 60_000
CHATS = ("discord", "slack")
CHAT_MS_MAX = 2_500  # the way there and back takes time, too


def _path(text: str) -> str:
    is_plain = text.isascii() and text.replace("/", "").replace("-", "").replace("_", "").isalnum()
    if not text.startswith("/") or not is_plain or f"{text}/".startswith(_OURS):
        raise ValueError(f'a path like "/hooks/github" is expected, got {text!r}')
    return text


def _topic(text: str) -> str:
    check = validate_pattern if text.endswith(".>") and "*" not in text else validate_topic
    if wrong := check(text):
        raise ValueError(wrong)
    if is_reserved(text):
        raise ValueError('topics below "hooks." belong to the cluster')
    return text


def _patience(value: object) -> object:
    if not isinstance(value, str):
        raise ValueError(f'a duration like "2500ms" is expected, got {value!r}')
    milliseconds = parse_duration(value)
    if not REPLY_MS_MIN <= milliseconds <= REPLY_MS_MAX:
        raise ValueError(f"from {REPLY_MS_MIN} to {REPLY_MS_MAX} ms are possible, got {value!r}")
    return milliseconds


class IncomingSection(Section):
    path: Annotated[str, AfterValidator(_path)]
    sender: Literal["github", "gitlab", "stripe", "slack", "shopify", "discord", "standard", "hmac"]
    secret_file: FilePath
    topic: Annotated[str, AfterValidator(_topic)]
    token_file: FilePath | None = None
    reply_within: Annotated[int | None, BeforeValidator(_patience)] = None

    @model_validator(mode="after")
    def _in_time(self) -> Self:
        if self.sender in CHATS and (self.reply_within or 0) > CHAT_MS_MAX:
            raise ValueError(f"{self.sender} waits for 3 s: reply_within is at most 2500ms")
        return self


class WebhooksSection(Section):
    incoming: Annotated[tuple[IncomingSection, ...], BeforeValidator(to_tuple)] = ()

    def at(self, folder: Path) -> WebhooksSection:
        """With paths that count from a folder."""
        found = []
        for each in self.incoming:
            files = {"secret_file": each.secret_file, "token_file": each.token_file}
            paths = {name: folder / path for name, path in files.items() if path is not None}
            found.append(each.model_copy(update=paths))
        return WebhooksSection(incoming=tuple(found))


def incoming_of(section: WebhooksSection) -> tuple[Incoming, ...]:
    """What a gateway is told of them."""
    return tuple(Incoming(**each.model_dump()) for each in section.incoming)
