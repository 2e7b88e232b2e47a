"""Tokens that an identity provider made: JWTs, checked with public keys from a file.

Which algorithm a key is for says the configuration, never the token. Whatever does not hold refuses
it: no signature, another issuer or audience, no end, no name. Its roles are those of the cluster.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import jwt

from pubsub.encoding import decode

LEEWAY_S: Final = 30
"""So far may the provider's clock be off."""


class Visitor(NamedTuple):
    """Whom a provider has named."""

    name: str
    roles: tuple[str, ...]
    until_s: int  # since 1970


class Provider(NamedTuple):
    """An identity provider, as the configuration names it."""

    issuer: str
    audience: str
    keys: Path  # a PEM public key or certificate, or a JWKS
    algorithm: str
    roles_claim: str
    roles: Mapping[str, str]  # what its values mean here; empty: they are names of our roles

    def check(self, token: str) -> Visitor | None:
        """Who shows this token, or None if it does not hold. The keys are read each time: a
        provider changes them."""
        try:
            claims = jwt.decode(
                token,
                self._key(token),
                algorithms=[self.algorithm],
                issuer=self.issuer,
                audience=self.audience,
                leeway=LEEWAY_S,
                options={"require": ["exp", "iss", "aud", "sub"], "strict_aud": False},
            )
        except (jwt.PyJWTError, OSError, ValueError):
            return None
        named = claims.get(self.roles_claim, ())
        named = named.split() if isinstance(named, str) else named
        if not isinstance(named, list | tuple) or not isinstance(claims["sub"], str):
            return None
        texts = [each for each in named if isinstance(each, str)]
        roles = [self.roles[each] for each in texts if each in self.roles] if self.roles else texts
        return Visitor(claims["sub"], tuple(roles), int(claims["exp"]) + LEEWAY_S)

    def _key(self, token: str) -> Any:
        """The public key that the token says it was signed for."""
        text = decode(self.keys.read_bytes())
        if text.lstrip()[:1] != "{":
            return _of_certificate(text) if "BEGIN CERTIFICATE" in text else text
        wanted = jwt.get_unverified_header(token).get("kid")
        for key in jwt.PyJWKSet.from_dict(json.loads(text)).keys:
            if wanted in (None, key.key_id):
                return key.key
        raise ValueError("no such key")


def _of_certificate(text: str) -> Any:
    from cryptography.x509 import load_pem_x509_certificate

    return load_pem_x509_certificate(text.encode()).public_key()
