"""Tests for validating JWTs from an identity provider."""

import base64
import hmac
import json
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from cluster.core.config import ConfigError, load
from tests.cluster.core.access.providers import (
    CLAIMS,
    KEY,
    OTHER_KEY,
    PUBLIC,
    LoggingProvider,
    jwks,
    signed_token,
)
from tests.cluster.served_node import served
from tremula.client import ClientOptions, open_trio_client
from tremula.errors import Forbidden, Unauthorized


def provider(tmp_path: Path, **settings: Any) -> LoggingProvider:
    """Return a provider whose public key is stored in a file."""
    (tmp_path / "keys").write_bytes(PUBLIC)
    return LoggingProvider(keys=str(tmp_path / "keys"), **settings)


KEYCLOAK = {
    "aud": ["tremula", "account"],
    "realm_access": {"roles": ["offline_access", "ops"]},
    "resource_access": {"shop.web": {"roles": ["dev"]}, "shop": {"roles": ["other"]}},
}
AUTH0 = {
    "sub": "auth0|1", "scope": "openid ops", "https://example.com/roles": ["ops"],
    "https://example.com/app": {"roles": ["dev"]},
}  # fmt: skip
ENTRA = {"iss": "https://sts.windows.net/1/", "aud": "api://2", "scp": "dev x", "roles": ["ops"]}
GOOGLE = {"iss": "accounts.google.com", "email": "ann@a.example", "hd": "a.example", "roles": None}
SETTINGS = {
    "issuer": (CLAIMS["iss"], ENTRA["iss"], GOOGLE["iss"]),
    "audience": ("tremula", "api://2"),
    "roles": {"ops": "admin", "dev": "developer", "ann@a.example": "admin", "a.example": "reader"},
}


@pytest.mark.parametrize(
    ("claims", "paths", "roles"),
    [
        (KEYCLOAK, "realm_access.roles", "admin"),
        (KEYCLOAK, "realm_access.roles resource_access.shop.web.roles", "admin developer"),
        (KEYCLOAK, "realm_access.roles.ops resource_access.other.roles", ""),
        ({**KEYCLOAK, "realm_access.roles": ["dev"]}, "realm_access.roles", "developer"),
        (AUTH0, "https://example.com/roles", "admin"),
        (AUTH0, "https://example.com/app.roles scope", "developer admin"),
        (ENTRA, "roles scp groups", "admin developer"),
        ({**GOOGLE, "email_verified": True}, "email hd", "admin reader"),
        ({**GOOGLE, "email_verified": False}, "email", ""),
    ],
)
async def test_roles_of_each_token_shape(
    tmp_path: Path, claims: dict[str, Any], paths: str, roles: str
) -> None:
    """Claims may be nested, have dots in their names, and be lists or strings."""
    idp = provider(tmp_path, **SETTINGS, roles_claim=tuple(paths.split()))
    caller = await idp.authenticate(signed_token(**claims), {"admin", "developer"})
    assert caller is not None
    assert caller.roles == tuple(roles.split())
    assert [line["reason"] for line in idp.lines] == ([] if roles else ["no_roles"])


async def test_roles_are_used_as_they_are_without_a_mapping(tmp_path: Path) -> None:
    """The subject is the caller's name. A PEM key applies to any `kid`."""
    caller = await provider(tmp_path).authenticate(signed_token(kid="any"), {"ops"})
    assert caller is not None
    assert caller[:2] == ("ann", ("ops", "dev"))


@pytest.mark.parametrize(
    ("changes", "reason", "detail"),
    [
        ({"left_s": -60}, "expired", "expired"),
        ({"exp": None}, "claims", '"exp"'),
        ({"iss": "https://idp.example/"}, "issuer", '"https://idp.example/", expected "https:'),
        ({"iss": None}, "issuer", "got null"),
        ({"aud": "account"}, "audience", 'got "account", expected "tremula"'),
        ({"aud": None}, "audience", "got null"),
        ({"sub": None}, "claims", '"sub"'),
        ({"roles": 7}, "claims", "must be a string or a list"),
        ({"nbf": 2**40}, "not_yet_valid", "not valid yet"),
        ({"key": OTHER_KEY}, "signature", "does not match"),
        ({"key": rsa.generate_private_key(65537, 2048), "algorithm": "RS256"}, "algorithm", "RS"),
        ({"key": None, "algorithm": "none"}, "algorithm", '"none"'),
    ],
)
async def test_the_reason_of_a_refusal_is_reported(
    tmp_path: Path, changes: dict[str, Any], reason: str, detail: str
) -> None:
    """The log has it once, however often the token is sent, and doctor has it too."""
    idp, token = provider(tmp_path), signed_token(**changes)
    assert not await idp.accepts(token)
    assert not await idp.accepts(token)
    (line,) = idp.lines
    assert (line["reason"], detail in line["detail"]) == (reason, True)
    assert token.split(".")[1] not in idp.output.getvalue()
    keys, refusal = await idp.findings()
    assert (keys.level, refusal.level) == ("ok", "ok" if reason == "expired" else "warning")
    assert detail in refusal.detail


@pytest.mark.parametrize("content", [None, b"", b"\xff", b"{", b'{"keys": []}', PUBLIC[:60]])
async def test_an_unusable_key_file_is_reported(tmp_path: Path, content: bytes | None) -> None:
    """Doctor finds it before any client does, and sees when it is fixed."""
    path = tmp_path / "keys"
    if content is not None:
        path.write_bytes(content)
    idp = LoggingProvider(keys=str(path))
    (finding,) = await idp.findings()
    assert (finding.level, str(path) in finding.detail) == ("problem", True)
    assert not await idp.accepts(signed_token())
    assert idp.lines[0]["reason"] == "no_keys"
    path.write_bytes(PUBLIC)
    assert [each.level for each in await idp.findings()] == ["ok"]


async def test_a_private_key_verifies_with_its_public_half(tmp_path: Path) -> None:
    """A private RSA key has no method to verify a signature."""
    key = rsa.generate_private_key(65_537, 2_048)
    path = tmp_path / "keys"
    path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    idp = LoggingProvider(keys=str(path), algorithm="RS256")
    assert await idp.accepts(signed_token(key, "RS256"))


async def test_forged_and_malformed_tokens_are_refused(tmp_path: Path) -> None:
    """The public key is not accepted as an HMAC secret, and no header value causes a fault."""

    def part(value: object) -> bytes:
        return base64.urlsafe_b64encode(json.dumps(value).encode()).rstrip(b"=")

    idp, claims = provider(tmp_path), part({**CLAIMS, "exp": int(time.time()) + 600})
    for header in ({"alg": "HS256"}, {"alg": "ES256"}, {"alg": []}, {"alg": "ES256", "kid": {}}, 7):
        text = part(header) + b"." + claims
        signature = base64.urlsafe_b64encode(hmac.digest(PUBLIC, text, "sha256")).rstrip(b"=")
        assert not await idp.accepts((text + b"." + signature).decode())
    for token in ("", "opaque", "a.b.c", "é.é.é"):
        assert not await idp.accepts(token)


async def test_jwks_supports_several_keys_and_rotation(tmp_path: Path) -> None:
    """Changes to a JWKS file apply without a restart. Encryption keys verify nothing."""
    idp, keys = provider(tmp_path), jwks(one=KEY, two=OTHER_KEY)
    (tmp_path / "keys").write_text(json.dumps(keys))
    assert await idp.accepts(signed_token(OTHER_KEY, kid="two"))
    assert await idp.accepts(signed_token(OTHER_KEY))
    assert not await idp.accepts(signed_token(OTHER_KEY, kid="one"))
    keys["keys"][1]["use"] = "enc"
    (tmp_path / "keys").write_text(json.dumps(keys))
    assert not await idp.accepts(signed_token(OTHER_KEY, kid="two"))


@pytest.mark.parametrize(
    ("section", "problem"),
    [
        ('issuer = "https://a"\nroles_claim = ["a.b", "c"]', None),
        ('issuer = "a"\nkeys = "k"\naudience = ""', None),
        ('issuer = "a"', "issuer is not a URL"),
        ('jwks_url = "https://a"', "is required with jwks_url"),
        ('issuer = "a"\njwks_url = "a"', "expected an ASCII URL"),
        ('issuer = "a"\njwks_url = "https://a"\nkeys = "k"', "contradicts keys"),
        ('issuer = "https://a"\nopen_networks = ["x"]', "open_networks"),
    ],
)
def test_the_section_needs_one_source_of_keys(tmp_path: Path, section: str, problem: str) -> None:
    """A URL as the issuer is enough, because it allows discovery."""
    file = tmp_path / "node.toml"
    file.write_text(f'[node]\nname = "a"\ndata_dir = "data"\n[jwt]\n{section}\n')
    with pytest.raises(ConfigError, match=problem) if problem else nullcontext():
        load(file, {})


@pytest.mark.slow
async def test_connection_ends_when_the_jwt_expires(tmp_path: Path) -> None:
    """A JWT client is limited to its roles and loses access when the token expires."""
    async with served(provider=provider(tmp_path, roles={"ops": "reader"})) as port:
        token = signed_token(left_s=-26)  # four seconds of the allowed clock skew remain
        endpoints = [("127.0.0.1", port.port)]
        async with open_trio_client(endpoints, options=ClientOptions(token=token)) as client:
            assert await client.get("k") is None
            with pytest.raises(Forbidden, match="jwt:ann lacks"):
                await client.put("k", b"v")
            async with client.subscribe("a") as events:
                with pytest.raises(Unauthorized):
                    await anext(events)
