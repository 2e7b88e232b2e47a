"""Verify incoming webhooks in each sender's scheme, on the raw bytes and before parsing.

A secret is used exactly as the sender's settings show it; for Discord it is the public key.
`standard` is the scheme of Standard Webhooks, which GitLab can also use.

Pure code: the time is an argument.
"""

import re
from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from hmac import compare_digest, digest
from typing import Final

from hooks.webhooks import signing

Headers = Mapping[str, str]  # by lower-case names
Verify = Callable[[str, Headers, bytes, int], bool]  # secret, headers, body, now
MISMATCH: Final = "the signature matches no secret in secret_file"


class _StaleTimestamp(Exception):
    """The signed time is too far from the node's."""


def signature_problem(
    verify: Verify, secrets: Iterable[str], headers: Headers, body: bytes, now: int
) -> str | None:
    """Return why the request is valid for none of the secrets, or None if it is authentic.

    The reason is meant for the log, so it quotes nothing from the request.
    """
    problem = MISMATCH
    for secret in secrets:
        try:
            if verify(secret, headers, body, now):
                return None
        except KeyError as missing:
            problem = f"the header {missing.args[0]} is missing; check that the sender has a secret"
        except _StaleTimestamp:
            problem = f"the timestamp is more than {signing.TOLERANCE_S} s from this node's clock"
        except ValueError, TypeError:
            problem = "the signature or the secret is malformed"
    return problem


def github(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    return _equals(headers["x-hub-signature-256"], f"sha256={_hmac(secret, body).hex()}")


def stripe(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    parts = [part.partition("=")[::2] for part in headers["stripe-signature"].split(",")]
    timestamp = _recent(dict(parts).get("t", ""), now)
    expected = _hmac(secret, f"{timestamp}.".encode() + body).hex()
    return any(_equals(value, expected) for name, value in parts if name == "v1")


def slack(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    timestamp = _recent(headers["x-slack-request-timestamp"], now)
    expected = f"v0={_hmac(secret, f'v0:{timestamp}:'.encode() + body).hex()}"
    return _equals(headers["x-slack-signature"], expected)


def gitlab(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    if secret.startswith(signing.SHARED) and signing.SIGNATURE in headers:
        return standard(secret, headers, body, now)
    return _equals(headers["x-gitlab-token"], secret)


def shopify(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    expected = b64encode(_hmac(secret, body)).decode()
    received = headers.get("shopify-hmac-sha256") or headers["x-shopify-hmac-sha256"]
    return _equals(received, expected)


def discord(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    timestamp = _recent(headers["x-signature-timestamp"], now)
    signature = bytes.fromhex(headers["x-signature-ed25519"])
    return signing.is_signed(bytes.fromhex(secret), signature, timestamp.encode() + body)


def standard(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    signed = {name: headers[name] for name in (signing.SIGNATURE, signing.ID, signing.TIMESTAMP)}
    _recent(signed[signing.TIMESTAMP], now)
    return signing.verify([secret], signed, now, body)


def generic_hmac(secret: str, headers: Headers, body: bytes, now: int) -> bool:
    received = headers["x-signature-256"].removeprefix("sha256=")
    signature = _hmac(secret, body)
    return _equals(received, signature.hex()) or _equals(received, b64encode(signature).decode())


def discord_key_problem(secret: str) -> str | None:
    is_key = re.fullmatch("[0-9A-Fa-f]{64}", secret)
    return None if is_key else "the public key of an application has 64 hexadecimal digits"


def _hmac(secret: str, signed: bytes) -> bytes:
    return digest(secret.encode(), signed, sha256)


def _equals(received: str, expected: str) -> bool:
    """Compare in constant time. Header values are decoded as Latin-1, whatever their bytes."""
    return compare_digest(received.encode("latin-1", errors="replace"), expected.encode())


def _recent(timestamp: str, now: int) -> str:
    """Return a timestamp in seconds, after checking that it is within the tolerance."""
    if not (timestamp.isascii() and timestamp.isdigit()):
        raise ValueError(timestamp)
    if abs(now - int(timestamp)) > signing.TOLERANCE_S:
        raise _StaleTimestamp
    return timestamp
