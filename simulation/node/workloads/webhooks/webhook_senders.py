"""How the senders of incoming webhooks write and sign requests, independently of the gateway."""

import json
from base64 import b64decode, b64encode
from hashlib import sha256
from hmac import digest
from random import Random
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

KINDS: Final = ("github", "gitlab", "stripe", "slack", "shopify", "discord", "standard", "hmac")
TIMESTAMPED: Final = ("stripe", "slack", "discord", "standard")
"""These senders sign the time as well."""
CHATS: Final = ("slack", "discord")


def draw_secret(random: Random) -> str:
    """Draw a secret that every kind of sender can sign with."""
    return f"whsec_{b64encode(random.randbytes(32)).decode()}"


def line_of(kind: str, secret: str) -> str:
    """Return the line that the receiver's `secret_file` holds for a secret."""
    return _private(secret).public_key().public_bytes_raw().hex() if kind == "discord" else secret


def event_name(kind: str) -> str:
    """Return the name under which the gateway publishes the events of `body_of`."""
    return {"hmac": "event", "discord": "interaction"}.get(kind, "paid")


def body_of(kind: str, number: int, repetition: int) -> bytes:
    """Build the body of a delivery. Repetitions may differ if the sender has delivery ids."""
    body: dict[str, object] = {"number": number, "type": 2 if kind == "discord" else "paid"}
    if kind in ("stripe", "discord", "slack"):
        body["event_id" if kind == "slack" else "id"] = f"delivery-{number}"
    if kind in (*TIMESTAMPED, "gitlab"):
        body["repetition"] = repetition
    return json.dumps(body, indent=1).encode()


def headers_of(kind: str, secret: str, number: int, now_s: int, body: bytes) -> dict[str, str]:
    """Sign a delivery. The first header is the signature or token."""

    def mac(prefix: str = "", key: bytes = secret.encode()) -> bytes:
        return digest(key, prefix.encode() + body, sha256)

    match kind:
        case "github":
            return {"x-hub-signature-256": f"sha256={mac().hex()}", "x-github-event": "paid"}
        case "gitlab":
            own = {"x-gitlab-event": "paid", "idempotency-key": str(number)}
            return {"x-gitlab-token": secret, **own}
        case "stripe":
            return {"stripe-signature": f"t={now_s},v1={mac(f'{now_s}.').hex()}"}
        case "slack":
            signature = f"v0={mac(f'v0:{now_s}:').hex()}"
            return {"x-slack-signature": signature, "x-slack-request-timestamp": str(now_s)}
        case "shopify":
            return {"x-shopify-hmac-sha256": b64encode(mac()).decode(), "x-shopify-topic": "paid"}
        case "discord":
            signature = _private(secret).sign(b"%d" % now_s + body).hex()
            return {"x-signature-ed25519": signature, "x-signature-timestamp": str(now_s)}
        case "standard":
            signed = b64encode(mac(f"msg_{number}.{now_s}.", b64decode(secret[6:]))).decode()
            own = {"webhook-id": f"msg_{number}", "webhook-timestamp": str(now_s)}
            return {"webhook-signature": f"v1,{signed}", **own}
    return {"x-signature-256": mac().hex(), "idempotency-key": str(number)}


def _private(secret: str) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(b64decode(secret[6:]))
