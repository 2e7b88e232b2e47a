"""JWTs of an identity provider: each thing that can be wrong with one refuses it."""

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
    """One whose public key is in a file."""
    keys = tmp_path / "idp.pem"
    keys.write_bytes(PUBLIC)
    return Provider("https://idp.example", "tremula", keys, "ES256", "roles", roles or {})


def signed(key: Any = KEY, algorithm: str = "ES256", left_s: int = 600, **claims: Any) -> str:
    """A token that holds, but for what is said."""
    all_claims = {**CLAIMS, "exp": int(time.time()) + left_s, **claims}
    kept = {name: value for name, value in all_claims.items() if value is not None}
    return jwt.encode(kept, key, algorithm=algorithm)


def test_a_visitor_has_the_roles_that_his_claims_mean(tmp_path: Path) -> None:
    """Without a table the provider's names are ours; with one, only those in it count."""
    visitor = provider(tmp_path).check(signed())
    assert visitor is not None
    assert visitor[:2] == ("ann", ("ops", "dev"))
    mapped = provider(tmp_path, {"ops": "admin"}).check(signed())
    assert mapped is not None
    assert mapped.roles == ("admin",)


WRONG: dict[str, dict[str, Any]] = {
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


@pytest.mark.parametrize("name", WRONG)
def test_whatever_does_not_hold_refuses_a_token(tmp_path: Path, name: str) -> None:
    """Each claim, the key and the algorithm alone."""
    assert provider(tmp_path).check(signed(**WRONG[name])) is None


def test_the_public_key_is_no_secret_of_a_signature(tmp_path: Path) -> None:
    """Who signs with what everybody knows has signed nothing."""
    import base64
    import hmac

    def part(value: object) -> bytes:
        return base64.urlsafe_b64encode(json.dumps(value).encode()).rstrip(b"=")

    claims = {**CLAIMS, "exp": int(time.time()) + 600}
    text = part({"alg": "HS256", "typ": "JWT"}) + b"." + part(claims)
    signature = base64.urlsafe_b64encode(hmac.digest(PUBLIC, text, "sha256")).rstrip(b"=")
    assert provider(tmp_path).check((text + b"." + signature).decode()) is None


def test_keys_may_change_and_may_be_many(tmp_path: Path) -> None:
    """A JWKS has several keys; the file is read anew."""
    found = provider(tmp_path)
    other = ec.generate_private_key(ec.SECP256R1())
    keys = [
        {**json.loads(jwt.algorithms.ECAlgorithm.to_jwk(key.public_key())), "kid": name}
        for name, key in (("one", KEY), ("two", other))
    ]
    found.keys.write_text(json.dumps({"keys": keys}))
    claims = {**CLAIMS, "exp": int(time.time()) + 600}
    token = jwt.encode(claims, other, algorithm="ES256", headers={"kid": "two"})
    assert isinstance(found.check(token), JwtCaller)
    found.keys.write_text(json.dumps({"keys": keys[:1]}))
    assert found.check(token) is None


async def test_a_connection_ends_with_its_token(tmp_path: Path) -> None:
    """A visitor does what his roles allow, for as long as his token says."""
    async with served(provider=provider(tmp_path, {"ops": "reader"})) as port:
        token = signed(left_s=-29)  # within what clocks may differ, for a second still
        endpoints = [("127.0.0.1", port.port)]
        async with open_client(endpoints, options=ClientOptions(token=token)) as client:
            assert await client.get("k") is None
            with pytest.raises(Forbidden, match="jwt:ann lacks"):
                await client.put("k", b"v")
            async with client.subscribe("a") as events:
                with pytest.raises(Unauthorized):
                    await anext(events)
