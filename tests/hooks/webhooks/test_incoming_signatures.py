"""Authenticating incoming webhooks: the senders' public test vectors, and tampered requests."""

from base64 import b64decode, b64encode
from collections.abc import Callable
from hashlib import sha256
from hmac import digest

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hooks.webhooks import signing
from hooks.webhooks.incoming_providers import PROVIDERS, Provider
from hooks.webhooks.incoming_signatures import MISMATCH, Headers, signature_problem

NOW = 1_700_000_000
SECRET = "s3cret"
DISCORD = Ed25519PrivateKey.generate()
STANDARD = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"


def _sign(signed: bytes) -> bytes:
    return digest(SECRET.encode(), signed, sha256)


Signed = Callable[[bytes], dict[str, str]]
SIGNED: dict[str, tuple[str, Signed]] = {
    "github": (SECRET, lambda b: {"x-hub-signature-256": f"sha256={_sign(b).hex()}"}),
    "stripe": (
        SECRET,
        lambda b: {"stripe-signature": f"t={NOW},v0=a,v1=b,v1={_sign(b'%d.' % NOW + b).hex()}"},
    ),
    "slack": (
        SECRET,
        lambda b: {
            "x-slack-request-timestamp": str(NOW),
            "x-slack-signature": f"v0={_sign(b'v0:%d:' % NOW + b).hex()}",
        },
    ),
    "gitlab": (SECRET, lambda b: {"x-gitlab-token": SECRET}),
    "shopify": (SECRET, lambda b: {"x-shopify-hmac-sha256": b64encode(_sign(b)).decode()}),
    "discord": (
        DISCORD.public_key().public_bytes_raw().hex(),
        lambda b: {
            "x-signature-timestamp": str(NOW),
            "x-signature-ed25519": DISCORD.sign(b"%d" % NOW + b).hex(),
        },
    ),
    "standard": (STANDARD, lambda b: signing.headers([STANDARD], "msg_1", NOW, b)),
    "hmac": (SECRET, lambda b: {"x-signature-256": _sign(b).hex()}),
}


def is_authentic(
    sender: Provider, secrets: list[str], headers: Headers, body: bytes, now: int
) -> bool:
    """Return whether the gateway accepts a request."""
    return signature_problem(sender.verify, secrets, headers, body, now) is None


def test_secret_may_contain_non_ascii_characters() -> None:
    """A non-ASCII secret works even in a header, whose bytes are decoded as Latin-1."""
    headers = {"x-gitlab-token": "Schlüssel".encode().decode("latin-1")}
    assert is_authentic(PROVIDERS["gitlab"], ["Schlüssel"], headers, b"", NOW)
    assert not is_authentic(PROVIDERS["gitlab"], ["Schl"], headers, b"", NOW)


def test_githubs_documented_example_verifies() -> None:
    """The example signature from GitHub's documentation is accepted."""
    headers = {
        "x-hub-signature-256": "sha256="
        "757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17"
    }
    secret = "It's a Secret to Everybody"
    assert is_authentic(PROVIDERS["github"], [secret], headers, b"Hello, World!", NOW)


@pytest.mark.parametrize("name", PROVIDERS)
def test_only_correctly_signed_requests_are_accepted(name: str) -> None:
    """A request passes with any configured secret, but not with a wrong body, secret or header."""
    sender, (secret, sign), body = PROVIDERS[name], SIGNED[name], b'{"id": "1"}'
    headers = sign(body)
    assert is_authentic(sender, ["00" * 32, secret], headers, body, NOW)
    assert not is_authentic(sender, [], headers, body, NOW)
    assert not is_authentic(sender, ["00" * 32], headers, body, NOW)
    assert not is_authentic(sender, [secret], {}, body, NOW)
    if name != "gitlab":  # GitLab sends its secret and signs nothing
        assert not is_authentic(sender, [secret], headers, body + b" ", NOW)
    for header in headers:
        assert not is_authentic(sender, [secret], {**headers, header: "é"}, body, NOW)


@pytest.mark.parametrize("name", ["stripe", "slack", "discord", "standard"])
def test_old_request_is_rejected(name: str) -> None:
    """For senders that sign a timestamp, a request older than the tolerance is rejected."""
    secret, sign = SIGNED[name]
    assert is_authentic(PROVIDERS[name], [secret], sign(b"{}"), b"{}", NOW + signing.TOLERANCE_S)
    assert not is_authentic(
        PROVIDERS[name], [secret], sign(b"{}"), b"{}", NOW + signing.TOLERANCE_S + 1
    )


@pytest.mark.parametrize("name", PROVIDERS)
def test_reason_names_the_cause(name: str) -> None:
    """The reason for the log tells a missing header from a wrong secret and a wrong clock."""
    verify, (secret, sign) = PROVIDERS[name].verify, SIGNED[name]
    assert "is missing" in str(signature_problem(verify, [secret], {}, b"", NOW))
    assert signature_problem(verify, ["00" * 32], sign(b""), b"", NOW) == MISMATCH
    late = signature_problem(verify, [secret], sign(b""), b"", NOW + 301)
    assert ("clock" in str(late)) == (name in ("stripe", "slack", "discord", "standard"))


@pytest.mark.parametrize("secret", ["whsec_", "whsec_AAAA", "whpk_" + "A" * 43 + "=", "="])
@pytest.mark.parametrize("name", ["standard", "gitlab"])
def test_publicly_known_key_authenticates_nothing(name: str, secret: str) -> None:
    """A truncated secret or a public key is never an HMAC key, as anyone could sign with it."""
    known = b64decode(secret.removeprefix("whsec_"))
    signed = digest(known, b"m.%d.{}" % NOW, sha256)
    headers = {
        signing.ID: "m",
        signing.TIMESTAMP: str(NOW),
        signing.SIGNATURE: f"v1,{b64encode(signed).decode()}",
    }
    assert not is_authentic(PROVIDERS[name], [secret], headers, b"{}", NOW)
    assert PROVIDERS["standard"].secret_problem(secret) is not None
