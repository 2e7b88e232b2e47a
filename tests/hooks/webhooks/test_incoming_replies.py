"""Replies to incoming webhooks, formatted so that the sender displays them as plain text."""

import json

import pytest

from hooks.webhooks.incoming_bodies import JSON
from hooks.webhooks.incoming_replies import DONE, NO_REPLY_TEXT, TEXT, ReplyBody, format_reply


@pytest.mark.parametrize(
    ("sender", "reply", "expected"),
    [
        (
            "discord", b"hi @everyone",
            {"type": 4, "data": {"content": "hi @everyone", "allowed_mentions": {"parse": []}}},
        ),
        (
            "discord", None,
            {
                "type": 4,
                "data": {"content": NO_REPLY_TEXT, "allowed_mentions": {"parse": []}, "flags": 64},
            },
        ),
        ("discord", b'{"type": 5}', {"type": 5}),
        ("slack", b"<!channel> & co", {"text": "&lt;!channel&gt; &amp; co"}),
        ("slack", None, {"text": NO_REPLY_TEXT}),
        ("slack", b"[1]", {"text": "[1]"}),
    ],
)  # fmt: skip
def test_chat_reply_is_formatted_as_a_message(
    sender: str, reply: bytes | None, expected: object
) -> None:
    """A reply to a chat service is wrapped in a message, unless it is already a JSON object."""
    body, content_type = format_reply(sender, b"", reply)
    assert (json.loads(body), content_type) == (expected, JSON)


def test_other_senders_get_the_reply_unchanged() -> None:
    """Other senders get the reply as text or JSON, never HTML, or an empty body without one."""
    assert format_reply("hmac", b"", b"<b>") == ReplyBody(b"<b>", TEXT)
    assert format_reply("hmac", b"", b'{"a": 1}') == ReplyBody(b'{"a": 1}', JSON)
    assert format_reply("hmac", b"", None) == ReplyBody(b"", TEXT)


def test_long_discord_reply_is_truncated() -> None:
    """A reply to Discord is truncated to its limit of 2,000 characters."""
    body, _ = format_reply("discord", b"", "ä".encode() * 3_000)
    assert json.loads(body)["data"]["content"] == "ä" * 1_997 + "..."


def test_discord_autocomplete_gets_choices() -> None:
    """Each line of a reply is a choice, within Discord's limits. Without a reply there are none."""

    def choices(reply: bytes | None) -> object:
        response = json.loads(format_reply("discord", b'{"type": 4}', reply).body)
        assert response["type"] == 8
        return response["data"]["choices"]

    assert choices(None) == choices(b"") == []
    assert choices(b"a\n\nb\n") == [{"name": "a", "value": "a"}, {"name": "b", "value": "b"}]
    assert choices((b"x" * 101 + b"\n") * 26) == [{"name": "x" * 100, "value": "x" * 100}] * 25


def test_slack_menus_and_modals_get_no_message() -> None:
    """A menu gets options, and a submitted modal an empty acknowledgement or the handler's JSON."""
    menu, modal = (
        b"payload=%7B%22type%22%3A%22" + kind + b"%22%7D"
        for kind in (b"block_suggestion", b"view_submission")
    )
    option = {"text": {"type": "plain_text", "text": "a"}, "value": "a"}
    assert json.loads(format_reply("slack", menu, b"a").body) == {"options": [option]}
    assert json.loads(format_reply("slack", menu, None).body) == {"options": []}
    assert format_reply("slack", modal, None).body == format_reply("slack", modal, b"a").body == b""
    assert format_reply("slack", modal, b'{"a": 1}').body == b'{"a": 1}'


def test_empty_reply_is_an_acknowledgement() -> None:
    """Neither Slack nor Discord gets an empty message."""
    assert format_reply("slack", b"command=a", b"").body == b""
    assert json.loads(format_reply("discord", b"", b"").body)["data"]["content"] == DONE
