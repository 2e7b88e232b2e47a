"""Verify a JWT against the `[jwt]` configuration and a set of public keys, and read its roles.

The configuration, never the token, determines the algorithm and where the keys come from. A token
needs a valid signature, a configured issuer and audience, an expiry time and a subject.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import jwt

from tremula.limits.events import INTEGER_MAX
from tremula.values.encoding import shorten

if TYPE_CHECKING:
    from cluster.core.config.models import JwtSection

LEEWAY_S: Final = 30
"""The tolerated skew of the provider's clock."""
QUOTED_CHARACTERS_MAX: Final = 200
"""How much of a claim a message quotes."""


class Reason(Enum):
    """Why a JWT gives no access. The value tells the operator what to do."""

    FORMAT = "Send a signed JWT. Auth0 needs an audience to issue one; with Google, use ID tokens."
    ISSUER = "Set `jwt.issuer` to exactly the `iss` of the tokens, including any trailing slash."
    ALGORITHM = "Set `jwt.algorithm` to the algorithm that the provider signs with."
    NO_KEYS = "Check `jwt.keys` (a file) or `jwt.jwks_url`, and that the provider is up."
    SIGNATURE = "Check that the node has the current keys of this provider."
    AUDIENCE = "Set `jwt.audience`, or make the provider add that audience to its tokens."
    EXPIRED = "Clients must renew their tokens in time."
    NOT_YET_VALID = "Synchronize the clocks of this node and the provider."
    CLAIMS = "Make the provider send valid `exp` and `sub` claims, and roles as strings."
    NO_ROLES = "Check `jwt.roles_claim` and `jwt.roles` against `cluster role list`."


class JwtRefused(Exception):
    """A JWT is not accepted. The message is for the operator, and never contains the token."""

    def __init__(self, reason: Reason, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason


class UnknownKey(JwtRefused):
    """The node does not have the key that a JWT names, so the JWT may be valid."""


class PublicKey(NamedTuple):
    """A key that verifies signatures."""

    key: jwt.Key
    id: str | None = None
    is_only: bool = False  # from a PEM file, so it applies whatever `kid` a token has


class JwtCaller(NamedTuple):
    """A caller that the provider has authenticated."""

    name: str
    roles: tuple[str, ...]
    until_s: int  # Unix time


class UnverifiedToken:
    """A JWT that names the configured issuer and algorithm, so its keys are worth loading."""

    def __init__(self, text: str, config: JwtSection) -> None:
        """Raises JwtRefused."""
        try:
            parts = jwt.decode_complete(text, options={"verify_signature": False})
        except jwt.PyJWTError, RecursionError:
            raise JwtRefused(Reason.FORMAT, "the token is not a signed JWT") from None
        self._text, self._config = text, config
        self._header, self._claims = parts["header"], parts["payload"]
        if (issuer := self._claims.get("iss")) not in config.issuer:
            raise JwtRefused(Reason.ISSUER, _mismatch("issuer", issuer, config.issuer))
        if (algorithm := self._header.get("alg")) != config.algorithm:
            detail = _mismatch("algorithm", algorithm, [config.algorithm])
            raise JwtRefused(Reason.ALGORITHM, detail)

    def verify(self, keys: Sequence[PublicKey]) -> JwtCaller:
        """Return the caller that the token identifies. Raises JwtRefused."""
        wanted = self._header.get("kid")
        candidates = [each for each in keys if each.is_only or wanted in (None, each.id)]
        if not candidates:
            raise UnknownKey(
                Reason.SIGNATURE, f"unknown signing key: no key has kid {quote(wanted)}"
            )
        if not any(self._is_signed_with(each) for each in candidates):
            raise JwtRefused(Reason.SIGNATURE, "the signature does not match the provider's key")
        mapping, claimed = self._config.roles, [*self._claimed_roles()]
        roles = [mapping[each] for each in claimed if each in mapping] if mapping else claimed
        until_s = min(int(self._claims["exp"]) + LEEWAY_S, INTEGER_MAX)
        return JwtCaller(self._claims["sub"], tuple(dict.fromkeys(roles)), until_s)

    def describe_roles(self) -> str:
        """Say what a verified token has in the configured role claims."""
        names, claimed = " or ".join(map(quote, self._config.roles_claim)), [*self._claimed_roles()]
        if claimed:
            return f"no cluster role matches {quote(claimed)} in the claim {names}"
        return f"it has nothing in the claim {names}; its claims are {quote([*self._claims])}"

    def _is_signed_with(self, key: PublicKey) -> bool:
        """Check the signature. Raise JwtRefused if it is valid and a claim is not."""
        config = self._config
        try:
            jwt.decode(
                self._text, key.key, [config.algorithm], {"require": ["exp", "aud", "sub"]},
                audience=config.audience, leeway=LEEWAY_S,
            )  # fmt: skip
        except jwt.InvalidSignatureError, jwt.InvalidKeyError:
            return False
        except jwt.PyJWTError as error:
            raise self._refusal(error) from None
        return True

    def _refusal(self, error: jwt.PyJWTError) -> JwtRefused:
        match error:
            case jwt.InvalidAudienceError() | jwt.MissingRequiredClaimError(claim="aud"):
                detail = _mismatch("audience", self._claims.get("aud"), self._config.audience)
                return JwtRefused(Reason.AUDIENCE, detail)
            case jwt.ExpiredSignatureError():
                return JwtRefused(Reason.EXPIRED, "the token has expired")
            case jwt.ImmatureSignatureError():
                return JwtRefused(Reason.NOT_YET_VALID, "the token is not valid yet")
        return JwtRefused(Reason.CLAIMS, str(error))

    def _claimed_roles(self) -> Iterator[str]:
        for name in self._config.roles_claim:
            value = _find_claim(self._claims, name)
            # Anyone can register with an address that they do not own.
            is_unverified = self._claims.get("email_verified") in (False, "false")
            if value is None or (name == "email" and is_unverified):
                continue
            if not isinstance(value, str | list):
                detail = f"the claim {quote(name)} must be a string or a list, got {quote(value)}"
                raise JwtRefused(Reason.CLAIMS, detail)
            items = value.split() if isinstance(value, str) else value
            yield from (each for each in items if isinstance(each, str))


def _find_claim(claims: Mapping[str, Any], path: str) -> Any:
    """Return the claim at a dotted path, or None. Names may contain dots; the longest one wins."""
    if path in claims:
        return claims[path]
    name = path
    while name := name.rpartition(".")[0]:
        inner = claims.get(name)
        found = _find_claim(inner, path[len(name) + 1 :]) if isinstance(inner, dict) else None
        if found is not None:
            return found
    return None


def _mismatch(noun: str, found: object, expected: Sequence[str]) -> str:
    return f"wrong {noun}: got {quote(found)}, expected {' or '.join(map(quote, expected))}"


def quote(value: object) -> str:
    """Format an untrusted JSON value for a message."""
    return shorten(json.dumps(value), QUOTED_CHARACTERS_MAX)
