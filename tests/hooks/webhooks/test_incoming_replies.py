"""What a sender of webhooks is told in answer: text that stays text, in the form that it shows."""

from __future__ import annotations

import json

import pytest

from hooks.webhooks.incoming_replies import JSON, NOBODY, TEXT, ReplyBody, format_reply


@pytest.mark.parametrize(
    ("sender", "reply", "told"),
    [
        (
            "discord", b"hi @everyone",
            {"type": 4, "data": {"content": "hi @everyone", "allowed_mentions": {"parse": []}}},
        ),
        (
            "discord", None,
            {
                "type": 4,
                "data": {"content": NOBODY, "allowed_mentions": {"parse": []}, "flags": 64},
            },
        ),
        ("discord", b'{"type": 5}', {"type": 5}),
        ("slack", b"<!channel> & co", {"text": "&lt;!channel&gt; &amp; co"}),
        ("slack", None, {"text": NOBODY}),
        ("slack", b"[1]", {"text": "[1]"}),
    ],
)  # fmt: skip
def test_a_chat_shows_a_reply(sender: str, reply: bytes | None, told: object) -> None:
    """As a message; an object is the hook's own message."""
    body, content_type = format_reply(sender, reply)
    assert (json.loads(body), content_type) == (told, JSON)


def test_any_other_sender_gets_the_reply_as_it_is() -> None:
    """Never as a page; and nothing if nobody replied."""
    assert format_reply("hmac", b"<b>") == ReplyBody(b"<b>", TEXT)
    assert format_reply("hmac", b'{"a": 1}') == ReplyBody(b'{"a": 1}', JSON)
    assert format_reply("hmac", None) == ReplyBody(b"", TEXT)


def test_a_long_reply_is_cut_where_discord_would_refuse_it() -> None:
    """At 2,000 characters."""
    body, _ = format_reply("discord", "ä".encode() * 3_000)
    assert json.loads(body)["data"]["content"] == "ä" * 1_997 + "..."
