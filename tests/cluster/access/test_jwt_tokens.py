"""Tests for validating JWTs from an identity provider."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from cluster.access.jwt_tokens import JwtCaller, Provider
from cluster.client import ClientOptions, open_client
from cluster.errors import Forbidden, Unauthorized
from tests.cluster.served_node import served

KEY = ec.generate_private_key(ec.SECP256R1())
PUBLIC = KEY.public_key().public_bytes(
    serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
)
CLAIMS = {"iss": "https://idp.example", "aud": "tremula", "sub": "ann", "roles": ["ops", "dev"]}


def provider(tmp_path: Path, roles: dict[str, str] | None = None) -> Provider:
    """Return a provider whose public key is stored in a file."""
    keys = tmp_path / "idp.pem"
    keys.write_bytes(PUBLIC)
    return Provider("https://idp.example", "tremula", keys, "ES256", "roles", roles or {})


def signed(key: Any = KEY, algorithm: str = "ES256", left_s: int = 600, **claims: Any) -> str:
    """Return a signed JWT that is valid unless the arguments override something."""
    all_claims = {**CLAIMS, "exp": int(time.time()) + left_s, **claims}
    present = {name: value for name, value in all_claims.items() if value is not None}
    return jwt.encode(present, key, algorithm=algorithm)


def test_roles_come_from_the_claims(tmp_path: Path) -> None:
    """Claimed roles are used as they are, or translated and filtered if a mapping is configured."""
    visitor = provider(tmp_path).check(signed())
    assert visitor is not None
    assert visitor[:2] == ("ann", ("ops", "dev"))
    mapped = provider(tmp_path, {"ops": "admin"}).check(signed())
    assert mapped is not None
    assert mapped.roles == ("admin",)


INVALID_TOKENS: dict[str, dict[str, Any]] = {
    "expired": {"left_s": -60},
    "endless": {"exp": None},
    "of another": {"iss": "https://other.example"},
    "of nobody": {"iss": None},
    "for another": {"aud": "somebody"},
    "for nobody": {"aud": None},
    "without a name": {"sub": None},
    "with odd roles": {"roles": 7},
    "not yet good": {"nbf": int(time.time()) + 600},
    "another key": {"key": ec.generate_private_key(ec.SECP256R1())},
    "another kind": {"key": rsa.generate_private_key(65537, 2048), "algorithm": "RS256"},
    "a secret": {"key": "one that is long enough for the library", "algorithm": "HS256"},
    "unsigned": {"key": None, "algorithm": "none"},
}


@pytest.mark.parametrize("name", INVALID_TOKENS)
def test_invalid_jwt_is_rejected(tmp_path: Path, name: str) -> None:
    """A single invalid claim, key or algorithm is enough to reject a JWT."""
    assert provider(tmp_path).check(signed(**INVALID_TOKENS[name])) is None


def test_public_key_is_not_accepted_as_an_hmac_secret(tmp_path: Path) -> None:
    """A JWT that uses the public key as an HMAC secret is rejected."""
    import base64
    import hmac

    def part(value: object) -> bytes:
        return base64.urlsafe_b64encode(json.dumps(value).encode()).rstrip(b"=")

    claims = {**CLAIMS, "exp": int(time.time()) + 600}
    text = part({"alg": "HS256", "typ": "JWT"}) + b"." + part(claims)
    signature = base64.urlsafe_b64encode(hmac.digest(PUBLIC, text, "sha256")).rstrip(b"=")
    assert provider(tmp_path).check((text + b"." + signature).decode()) is None


def test_jwks_supports_several_keys_and_rotation(tmp_path: Path) -> None:
    """A JWKS file can hold several keys, and changes to it apply without a restart."""
    idp = provider(tmp_path)
    other = ec.generate_private_key(ec.SECP256R1())
    keys = [
        {**json.loads(jwt.algorithms.ECAlgorithm.to_jwk(key.public_key())), "kid": name}
        for name, key in (("one", KEY), ("two", other))
    ]
    idp.keys.write_text(json.dumps({"keys": keys}))
    claims = {**CLAIMS, "exp": int(time.time()) + 600}
    token = jwt.encode(claims, other, algorithm="ES256", headers={"kid": "two"})
    assert isinstance(idp.check(token), JwtCaller)
    idp.keys.write_text(json.dumps({"keys": keys[:1]}))
    assert idp.check(token) is None


async def test_connection_ends_when_the_jwt_expires(tmp_path: Path) -> None:
    """A JWT client is limited to its roles and loses access when the token expires."""
    async with served(provider=provider(tmp_path, {"ops": "reader"})) as port:
        token = signed(left_s=-29)  # one second of the allowed clock skew remains
        endpoints = [("127.0.0.1", port.port)]
        async with open_client(endpoints, options=ClientOptions(token=token)) as client:
            assert await client.get("k") is None
            with pytest.raises(Forbidden, match="jwt:ann lacks"):
                await client.put("k", b"v")
            async with client.subscribe("a") as events:
                with pytest.raises(Unauthorized):
                    await anext(events)
