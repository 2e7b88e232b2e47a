"""Sign and verify requests according to Standard Webhooks.

The signed content is the message id, the timestamp and the body, joined by dots. A shared secret is
`whsec_` plus base64 (scheme v1). With a key pair the sender has `whsk_` and the receiver `whpk_`
(scheme v2a, which also signs the webhook's id). During a rotation a request has one signature per
secret.

Pure code: the time is an argument.
"""

from __future__ import annotations

import binascii
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from hashlib import sha256
from hmac import compare_digest, digest
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

ID: Final = "webhook-id"
TIMESTAMP: Final = "webhook-timestamp"
SIGNATURE: Final = "webhook-signature"
CHALLENGE: Final = "webhook-challenge"
RESPONSE: Final = "webhook-challenge-response"
SHARED: Final = "whsec_"
PRIVATE: Final = "whsk_"
PUBLIC: Final = "whpk_"
SECRET_BYTES_MIN: Final = 16
SECRET_BYTES_MAX: Final = 64
TOLERANCE_S: Final = 300
"""How far a request's timestamp may be in the past or the future."""


def secret_problem(secret: str) -> str | None:
    """Return why a signing secret is invalid, or None."""
    prefix = PRIVATE if secret.startswith(PRIVATE) else SHARED
    try:
        key = b64decode(secret.removeprefix(prefix), validate=True)
    except binascii.Error, ValueError:
        return f"a secret is {SHARED} and base64"
    if prefix == SHARED and not SECRET_BYTES_MIN <= len(key) <= SECRET_BYTES_MAX:
        return f"a secret has from {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes, not {len(key)}"
    if prefix == PRIVATE and len(key) not in (32, 64):  # 64: followed by the public key
        return f"a private key has 32 bytes, not {len(key)}"
    return None


def key_problem(key: str) -> str | None:
    """Return why a verification key is invalid, or None.

    It is either a shared secret of a safe length, or `ID whpk_...`: a webhook id and a public key.
    """
    if key.startswith(PRIVATE):
        return f"{PRIVATE} is a private key, for the sender only"
    if PUBLIC not in key:
        return secret_problem(key)
    endpoint_id, public = _split_public_key(key)
    if not endpoint_id or " " in endpoint_id or len(public) != 32:
        return f"put the webhook's id before a public key: ep_shop {PUBLIC}..."
    return None


def keys_of(lines: Iterable[str]) -> list[str]:
    """Return the lines that are valid verification keys."""
    return [each for each in lines if key_problem(each) is None]


def is_signed(public: bytes, signature: bytes, signed: bytes) -> bool:
    """Verify an Ed25519 signature."""
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    try:
        Ed25519PublicKey.from_public_bytes(public).verify(signature, signed)
    except InvalidSignature, ValueError:
        return False
    return True


def headers(
    secrets: Iterable[str], message_id: str, now_s: int, body: bytes, endpoint_id: str = ""
) -> dict[str, str]:
    """Return the id, timestamp and signature headers for a request."""
    signatures = [_sign(secret, message_id, str(now_s), body, endpoint_id) for secret in secrets]
    found = {ID: message_id, TIMESTAMP: str(now_s)}
    return {**found, SIGNATURE: " ".join(signatures)} if signatures else found


def verify(secrets: Iterable[str], given: Mapping[str, str], now_s: int, body: bytes) -> bool:
    """Return whether a request has a recent timestamp and a valid signature for one of the keys."""
    message_id, sent = given.get(ID), given.get(TIMESTAMP, "")
    if not message_id or not (sent.isascii() and sent.isdigit()):
        return False
    if abs(now_s - int(sent)) > TOLERANCE_S:
        return False
    received = given.get(SIGNATURE, "").encode(errors="replace").split(b" ")
    for key in keys_of(secrets):
        if PUBLIC in key:
            endpoint_id, public = _split_public_key(key)
            hashed = sha256(f"{endpoint_id}.{message_id}.{sent}.".encode() + body).digest()
            if any(is_signed(public, _v2a(each), hashed) for each in received):
                return True
        else:
            expected = _sign(key, message_id, sent, body, "").encode()
            if any(compare_digest(each, expected) for each in received):
                return True
    return False


def challenge_response(key: str, challenge: str, endpoint_id: str = "") -> str:
    """Return the expected response to a verification challenge, for any kind of key."""
    if PUBLIC in key:
        endpoint_id, public = _split_public_key(key)
        scheme, own = "v2a", public + f".{endpoint_id}".encode()
    elif key.startswith(PRIVATE):
        scheme, own = "v2a", public_key(key) + f".{endpoint_id}".encode()
    else:
        scheme, own = "v1", b64decode(key.removeprefix(SHARED))
    signature = digest(digest(own, b"wev-v1", sha256), challenge.encode(), sha256)
    return f"{scheme},{b64encode(signature).decode()}"


def _split_public_key(key: str) -> tuple[str, bytes]:
    """Split `ID whpk_...` into the id and the key, which is empty if it is not base64."""
    endpoint_id, _, public = key.partition(PUBLIC)
    try:
        return endpoint_id.strip(), b64decode(public, validate=True)
    except ValueError:
        return endpoint_id.strip(), b""


def _v2a(received: bytes) -> bytes:
    scheme, _, signature = received.partition(b",")
    try:
        return b64decode(signature, validate=True) if scheme == b"v2a" else b""
    except ValueError:
        return b""


def _sign(secret: str, message_id: str, sent: str, body: bytes, endpoint_id: str) -> str:
    signed = f"{message_id}.{sent}.".encode() + body
    if not secret.startswith(PRIVATE):
        key = b64decode(secret.removeprefix(SHARED))
        return f"v1,{b64encode(digest(key, signed, sha256)).decode()}"
    hashed = sha256(f"{endpoint_id}.".encode() + signed).digest()
    return f"v2a,{b64encode(_private_key(secret).sign(hashed)).decode()}"


def public_key(secret: str) -> bytes:
    """Return the public key for a private key. Receivers get it as `whpk_` plus base64."""
    return _private_key(secret).public_key().public_bytes_raw()


def _private_key(secret: str) -> Ed25519PrivateKey:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    return Ed25519PrivateKey.from_private_bytes(b64decode(secret.removeprefix(PRIVATE))[:32])
