"""What a sender of webhooks is told in answer: a reply in the form that it shows to people.

A reply that is a JSON object goes out as it is, for those who want more than text: a button, or
`{"type": 5}`, with which Discord waits for fifteen minutes. Text stays text: it mentions nobody.

Deciding code.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, Final, NamedTuple

JSON: Final = "application/json"
TEXT: Final = "text/plain; charset=utf-8"
NOBODY: Final = "Nobody answered in time."
DISCORD_CHARACTERS_MAX: Final = 2_000
ONLY_FOR_YOU: Final = 64  # a flag of Discord's messages
_SLACK: Final = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;"})


class Answer(NamedTuple):
    """The body of a response, and its type; without a body nothing is said."""

    body: bytes
    content_type: str


def answer_of(sender: str, reply: bytes | None) -> Answer:
    """A reply as `sender` wants it; None: nobody replied in time."""
    form = _FORMS.get(sender)
    if reply is not None and _is_object(reply):
        return Answer(reply, JSON)
    if form is None:
        return Answer(reply or b"", TEXT)
    text = NOBODY if reply is None else reply.decode(errors="replace")
    return Answer(json.dumps(form(text, reply is None)).encode(), JSON)


def _is_object(reply: bytes) -> bool:
    try:
        return isinstance(json.loads(reply), dict)
    except (ValueError, RecursionError):
        return False


def _discord(text: str, is_private: bool) -> dict[str, Any]:
    if len(text) > DISCORD_CHARACTERS_MAX:
        text = f"{text[: DISCORD_CHARACTERS_MAX - 3]}..."
    message: dict[str, Any] = {
        "content": text,
        "allowed_mentions": {"parse": []},
    }
    return {"type": 4, "data": {**message, "flags": ONLY_FOR_YOU} if is_private else message}


def _slack(text: str, is_private: bool) -> dict[str, Any]:
    return {"text": text.translate(_SLACK)}  # which only the one who asked sees


_FORMS: Final[dict[str, Callable[[str, bool], dict[str, Any]]]] = {
    "discord": _discord,
    "slack": _slack,
}
