"""Who sends webhooks, and how each proves it: raw bytes are verified, before anybody reads them.

The secret of a sender is what it shows or asks for in its settings, as it stands there; of Discord
the public key. `remembered` tells a repetition: what is signed decides, not an id in a header
beside it, which somebody could change over a body that he has seen.

Deciding code: the time is an argument.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from hmac import compare_digest, digest
from typing import Any, Final, NamedTuple

from hooks.webhooks import signing

Headers = Mapping[str, str]  # by lower-case names
STANDARD: Final = "standard"
_SHOPIFY_TOPIC: Final = "x-shopify-topic"
_NO_SEGMENT: Final = re.compile(r"[^A-Za-z0-9_-]+")


class Sender(NamedTuple):
    """How one kind of sender speaks."""

    verify: Callable[[str, Headers, bytes, int], bool]  # secret, headers, body, now
    remembered: Callable[[Headers, bytes], str]
    event: Callable[[Headers, bytes], str]  # its name for what happened
    greeting: Callable[[bytes], dict[str, Any] | None] = lambda body: None
    """What a request is answered with that only asks whether somebody is there; `{}`: nothing is
    said."""
    problem: Callable[[str], str | None] = lambda secret: None
    """Why nobody can prove himself by a secret, for who wrote it down."""
    wants_reply: Callable[[bytes], bool] = lambda body: True
    """Of chats: people who gave a command wait, and news of the chat wants nothing but a 2xx."""


def is_from(
    sender: Sender, secrets: Iterable[str], headers: Headers, body: bytes, now: int
) -> bool:
    """Whether a request holds by one of the secrets; without any nobody is let in."""

    def holds(secret: str) -> bool:
        try:
            return sender.verify(secret, headers, body, now)
        except (ValueError, KeyError, TypeError):
            return False

    return any(map(holds, secrets))


def segment(event: str) -> str:
    """A sender's name for what happened, as a segment of a topic."""
    return _NO_SEGMENT.sub("-", event).strip("-")[:64] or "event"


def _hmac(secret: str, signed: bytes) -> bytes:
    return digest(secret.encode(), signed, sha256)


def _same(shown: str, right: str) -> bool:
    """Headers come as Latin-1, whatever their bytes are."""
    return compare_digest(shown.encode("latin-1", errors="replace"), right.encode())


def _is_recent(sent: str, now: int) -> bool:
    return sent.isascii() and sent.isdigit() and abs(now - int(sent)) <= signing.TOLERANCE_S


def _json(body: bytes) -> dict[str, Any]:
    try:
        found = json.loads(body)
    except (ValueError, RecursionError):
        return {}
    return found if isinstance(found, dict) else {}


def _text(value: object) -> str:
    """A text or a number of a body. JSON can have half a character, which no topic or key has."""
    is_plain = isinstance(value, str | int)
    return str(value).encode(errors="backslashreplace").decode() if is_plain else ""


def _id(name: str) -> Callable[[Headers, bytes], str]:
    return lambda headers, body: _text(_json(body).get(name)) or _of_body(headers, body)


def _field(name: str) -> Callable[[Headers, bytes], str]:
    return lambda headers, body: _text(_json(body).get(name))


def _header(name: str) -> Callable[[Headers, bytes], str]:
    return lambda headers, body: headers.get(name, "")


def _of_body(headers: Headers, body: bytes) -> str:
    return sha256(body).hexdigest()


def _github(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    return _same(headers["x-hub-signature-256"], f"sha256={_hmac(secret, body).hex()}")


def _stripe(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    parts = [part.partition("=")[::2] for part in headers["stripe-signature"].split(",")]
    sent = dict(parts)["t"]
    right = _hmac(secret, f"{sent}.".encode() + body).hex()
    return _is_recent(sent, now) and any(_same(v, right) for name, v in parts if name == "v1")


def _slack(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    sent = headers["x-slack-request-timestamp"]
    right = f"v0={_hmac(secret, f'v0:{sent}:'.encode() + body).hex()}"
    return _is_recent(sent, now) and _same(headers["x-slack-signature"], right)


def _gitlab(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    if secret.startswith(signing.SHARED) and signing.SIGNATURE in headers:
        return signing.holds([secret], headers, now, body)
    return _same(headers["x-gitlab-token"], secret)


def _shopify(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    shown = headers.get("x-shopify-hmac-sha256") or headers["shopify-hmac-sha256"]
    return _same(shown, b64encode(_hmac(secret, body)).decode())


def _discord(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    sent = headers["x-signature-timestamp"]
    signature = bytes.fromhex(headers["x-signature-ed25519"])
    is_signed = signing.is_signed(bytes.fromhex(secret), signature, sent.encode() + body)
    return is_signed and _is_recent(sent, now)


def _standard(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    return signing.holds([secret], headers, now, body)


def _any(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    shown = headers["x-signature-256"].removeprefix("sha256=")
    signature = _hmac(secret, body)
    return _same(shown, signature.hex()) or _same(shown, b64encode(signature).decode())


def _gitlab_id(headers: Headers, body: bytes) -> str:
    """Its requests show the secret itself: whoever could change the id could change all."""
    return headers.get(signing.ID) or headers.get("idempotency-key") or _of_body(headers, body)


def _shopify_id(headers: Headers, body: bytes) -> str:
    """An order that is paid at once is created and paid with the same body."""
    return f"{headers.get(_SHOPIFY_TOPIC, '')} {_of_body(headers, body)}"


def _is_command(body: bytes) -> bool:
    return "event" not in _json(body)


def _slack_event(headers: Headers, body: bytes) -> str:
    """Commands and buttons are sent as forms."""
    found = _json(body)
    inner = found.get("event")
    return _text((inner if isinstance(inner, dict) else found).get("type")) or "command"


def _discord_event(headers: Headers, body: bytes) -> str:
    inner = _json(body).get("event")
    return _text(inner.get("type")) if isinstance(inner, dict) else "interaction"


def _slack_asks(body: bytes) -> dict[str, Any] | None:
    found = _json(body)
    is_question = found.get("type") == "url_verification"
    return {"challenge": str(found.get("challenge"))} if is_question else None


def _key_problem(secret: str) -> str | None:
    is_key = re.fullmatch("[0-9A-Fa-f]{64}", secret)
    return None if is_key else "the public key of an application has 64 hexadecimal digits"


def _discord_asks(body: bytes) -> dict[str, Any] | None:
    """Interactions ask with type 1. Events of an application ask with 0, and 1 is an event."""
    found = _json(body)
    kind = found.get("type")
    if kind == 0:
        return {}
    return {"type": 1} if kind == 1 and _is_command(body) else None


SENDERS: Final[Mapping[str, Sender]] = {
    "github": Sender(_github, _of_body, _header("x-github-event")),
    "stripe": Sender(_stripe, _id("id"), _field("type")),
    "slack": Sender(_slack, _id("event_id"), _slack_event, _slack_asks, wants_reply=_is_command),
    "gitlab": Sender(_gitlab, _gitlab_id, _header("x-gitlab-event")),
    "shopify": Sender(_shopify, _shopify_id, _header(_SHOPIFY_TOPIC)),
    "discord": Sender(
        _discord, _id("id"), _discord_event, _discord_asks, _key_problem, _is_command
    ),
    STANDARD: Sender(_standard, _header(signing.ID), _field("type"), problem=signing.key_problem),
    "hmac": Sender(_any, _of_body, lambda headers, body: "event"),
}
