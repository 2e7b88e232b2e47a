"""Format the reply to an incoming webhook so that its sender can display it.

A reply that is a JSON object is sent unchanged. That allows buttons, or `{"type": 5}`, which makes
Discord wait for fifteen minutes. Any other reply is escaped as plain text and cannot mention users.
If the sender asked for suggestions, each line is one. Pure code, no I/O.
"""

import json
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from hooks.webhooks.incoming_bodies import JSON, form_as_json, json_object

TEXT: Final = "text/plain; charset=utf-8"
NO_REPLY_TEXT: Final = "No reply arrived in time."
DONE: Final = "Done."
"""Replaces an empty reply, because Discord rejects an empty message."""
DISCORD_CHARACTERS_MAX: Final = 2_000
EPHEMERAL: Final = 64  # Discord's EPHEMERAL message flag
_AUTOCOMPLETE: Final = 4  # Discord's interaction type
_MESSAGE, _AUTOCOMPLETE_RESULT = 4, 8  # Discord's response types
_SLACK: Final = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;"})


class ReplyBody(NamedTuple):
    """A response body, which may be empty, and its content type."""

    body: bytes
    content_type: str


def format_reply(sender: str, request: bytes, reply: bytes | None) -> ReplyBody:
    """Format the reply to a request body of `sender`. None means that no reply arrived in time."""
    form = _FORMS.get(sender)
    if reply is not None and json_object(reply) is not None:
        return ReplyBody(reply, JSON)
    if form is None:
        return ReplyBody(reply or b"", TEXT)
    kind = (json_object(form_as_json(request) or request) or {}).get("type")
    response = form(kind, None if reply is None else reply.decode(errors="replace"))
    return ReplyBody(b"" if response is None else json.dumps(response).encode(), JSON)


def _suggestions(text: str | None, count_max: int, characters_max: int) -> list[str]:
    lines = (line.strip()[:characters_max] for line in (text or "").splitlines())
    return list(filter(None, lines))[:count_max]


def _discord(kind: object, text: str | None) -> dict[str, Any]:
    if kind == _AUTOCOMPLETE:
        choices = [{"name": line, "value": line} for line in _suggestions(text, 25, 100)]
        return {"type": _AUTOCOMPLETE_RESULT, "data": {"choices": choices}}
    message: dict[str, Any] = {"content": text, "allowed_mentions": {"parse": []}}
    if text is None or not text.strip():
        message |= {"content": NO_REPLY_TEXT if text is None else DONE, "flags": EPHEMERAL}
    elif len(text) > DISCORD_CHARACTERS_MAX:
        message["content"] = f"{text[: DISCORD_CHARACTERS_MAX - 3]}..."
    return {"type": _MESSAGE, "data": message}


def _slack(kind: object, text: str | None) -> dict[str, Any] | None:
    if kind == "block_suggestion":
        lines = _suggestions(text, 100, 75)
        return {"options": [{"text": {"type": "plain_text", "text": x}, "value": x} for x in lines]}
    if kind == "view_submission" or text == "":  # a modal shows an error if it gets a message
        return None
    return {
        "text": NO_REPLY_TEXT if text is None else text.translate(_SLACK)
    }  # shown only to the user


_FORMS: Final[dict[str, Callable[[object, str | None], dict[str, Any] | None]]] = {
    "discord": _discord,
    "slack": _slack,
}
