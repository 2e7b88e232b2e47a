"""Load an identity provider's public keys from a file, a JWKS URL or OpenID Connect discovery.

Nothing here blocks the event loop: files are read and keys are parsed in a thread.
"""

from __future__ import annotations

import json
import ssl
from contextlib import aclosing
from functools import lru_cache
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import jwt
import trio
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.x509 import load_pem_x509_certificate

from cluster.core.access.jwt_tokens import JwtRefused, PublicKey, Reason, UnknownKey, quote
from cluster.core.system.blocking import in_thread
from cluster.core.system.logs import NodeLog
from hooks.outgoing.address_guard import networks
from hooks.outgoing.http_client import Forbidden, NotSent, Sender
from tremula.values.encoding import decode

if TYPE_CHECKING:
    from cluster.core.config.models import JwtSection

REFRESH_S: Final = 300.0
"""How long fetched keys are used, and so how long a withdrawn key stays valid."""
RETRY_S: Final = 30.0
"""The time from a failed fetch to the next scheduled one."""
COOLDOWN_S: Final = 5.0
"""The minimum time between fetches that tokens cause. Anyone can send an unknown `kid`."""
FETCH_S: Final = 4.0
"""The timeout of a fetch, including discovery. A gateway waits five seconds for a node."""
JWKS_BYTES_MAX: Final = 256 * 1024
DISCOVERY_PATH: Final = "/.well-known/openid-configuration"

Keys = tuple[PublicKey, ...]
_INVALID_KEY: Final = (jwt.PyJWTError, UnsupportedAlgorithm, KeyError, TypeError, ValueError)


class KeyFile:
    """The keys in a file. It is read for each token, so that a rotation needs no restart."""

    def __init__(self, config: JwtSection, log: NodeLog) -> None:
        self.source = config.keys
        self.problem: str | None = None  # of the last read
        self._algorithm = config.algorithm
        self._log = log

    async def run(self) -> None:
        """Read the file once, to log a problem before the first client meets it."""
        try:
            await self.current()
        except JwtRefused:
            self._log.warning("cannot load the JWT keys", problem=self.problem)

    async def refresh(self) -> bool:
        """Return False: `current` is never stale."""
        return False

    async def current(self) -> Keys:
        """Return the keys. Raises JwtRefused."""
        try:
            keys = await in_thread(self._read)
        except (OSError, ValueError) as error:
            cause = error.strerror if isinstance(error, OSError) else error
            self.problem = f"cannot read the key file {self.source}: {cause}"
            raise JwtRefused(Reason.NO_KEYS, self.problem) from None
        self.problem = None
        return keys

    def _read(self) -> Keys:
        return _parse_file(Path(self.source).read_bytes(), self._algorithm)


class RemoteKeys:
    """A cache of the keys that a provider publishes. It outlasts an outage of the provider."""

    def __init__(self, config: JwtSection, log: NodeLog) -> None:
        self._discovery_url = config.issuer[0].rstrip("/") + DISCOVERY_PATH
        self.source = config.jwks_url or self._discovery_url
        self.problem: str | None = None  # of the last fetch
        self._config = config
        self._log = log
        self._keys: Keys = ()
        self._jwks_url = config.jwks_url
        self._tls: ssl.SSLContext | None = None
        self._wanted = trio.Event()  # set while a fetch is due or running
        self._wanted.set()
        self._fetched = trio.Event()  # set when that fetch ends
        self._wanted_at = -inf

    async def run(self) -> None:
        """Fetch the keys now, then periodically and on demand, until cancelled."""
        while True:
            await self._update()
            self._fetched.set()
            self._wanted, self._fetched = trio.Event(), trio.Event()
            with trio.move_on_after(RETRY_S if self.problem else REFRESH_S):
                await self._wanted.wait()
            self._wanted.set()

    async def refresh(self) -> bool:
        """Wait for a new or running fetch. Return False at once if the rate limit allows none."""
        if not self._wanted.is_set():
            if trio.current_time() < self._wanted_at + COOLDOWN_S:
                return False
            self._wanted_at = trio.current_time()
            self._wanted.set()
        await self._fetched.wait()
        return True

    async def current(self) -> Keys:
        """Return the cached keys. Raises UnknownKey if there are none."""
        if not self._keys:
            raise UnknownKey(Reason.NO_KEYS, self.problem or f"still fetching {self.source}")
        return self._keys

    async def _update(self) -> None:
        problem: str | None = f"{self.source} did not respond within {FETCH_S:.0f} s"
        try:
            with trio.move_on_after(FETCH_S):
                self._keys = await self._fetch()
                problem = None if self._keys else _no_key(self._jwks_url, self._config.algorithm)
        except Forbidden:
            problem = (
                f"cannot fetch {self._jwks_url or self.source}: expected https and a public"
                " address; otherwise add its network to jwt.open_networks"
            )
        except (NotSent, OSError, ValueError) as error:
            problem = f"cannot fetch {self.source}: {error}"
        except Exception as error:  # whatever a provider sends, it must not stop the node
            problem = f"cannot fetch {self.source}: {error!r}"
        if problem:
            self._jwks_url = self._config.jwks_url  # discover it again, since it may have moved
        if problem and problem != self.problem:
            self._log.warning("cannot load the JWT keys", problem=problem)
        elif self.problem and not problem:
            self._log.info("loaded the JWT keys", source=self.source)
        self.problem = problem

    async def _fetch(self) -> Keys:
        self._tls = self._tls or await in_thread(ssl.create_default_context)
        async with aclosing(Sender(networks(self._config.open_networks), self._tls)) as sender:
            self._jwks_url = self._jwks_url or await self._discover(sender)
            document = await _get_json(sender, self._jwks_url)
        return await in_thread(_parse_jwks, document, self._config.algorithm)

    async def _discover(self, sender: Sender) -> str:
        """Return the JWKS URL (OpenID Connect Discovery 1.0, section 4)."""
        document = await _get_json(sender, self._discovery_url)
        if (issuer := document.get("issuer")) not in self._config.issuer:
            raise ValueError(f"its issuer is {quote(issuer)}, which jwt.issuer must equal")
        if not isinstance(url := document.get("jwks_uri"), str) or not url.isascii():
            raise ValueError("it has no valid jwks_uri")
        return url


async def _get_json(sender: Sender, url: str) -> dict[str, Any]:
    response = await sender.get(url, {"Accept": "application/json"}, JWKS_BYTES_MAX)
    if response.status != 200:
        hint = " (redirects are not followed)" if "location" in response.headers else ""
        raise ValueError(f"{url} returned status {response.status}{hint}")
    try:
        document = json.loads(response.body)
    except ValueError:
        document = None
    if not isinstance(document, dict):
        raise ValueError(f"{url} is not a JSON object of at most {JWKS_BYTES_MAX} bytes")
    return document


@lru_cache(1)
def _parse_file(content: bytes, algorithm: str) -> Keys:
    """Parse a JWKS, or a PEM public key or certificate. Raises ValueError."""
    text = decode(content)
    if text.lstrip().startswith("{"):
        if keys := _parse_jwks(json.loads(text), algorithm):
            return keys
        raise ValueError(_no_key("it", algorithm))
    try:
        key: Any = text
        if "BEGIN CERTIFICATE" in text:
            key = load_pem_x509_certificate(text.encode()).public_key()
        return (PublicKey(_load(key, algorithm), is_only=True),)
    except _INVALID_KEY:
        raise ValueError(_no_key("it", algorithm)) from None


def _parse_jwks(document: dict[str, Any], algorithm: str) -> Keys:
    """Return the signing keys for an algorithm. Others are ignored (RFC 7517, section 5)."""
    members = document.get("keys")
    if not isinstance(members, list):
        raise ValueError('expected a JWKS, which has a list "keys"')
    keys = []
    for member in members:
        if isinstance(member, dict) and member.get("use") != "enc":
            try:
                key = _load(jwt.PyJWK(member, algorithm).key, algorithm)
                keys.append(PublicKey(key, member.get("kid")))
            except _INVALID_KEY:
                continue
    return tuple(keys)


def _load(material: Any, algorithm: str) -> jwt.Key:
    """Load a public key, or the public half of a private one."""
    key = jwt.get_algorithm_by_name(algorithm).prepare_key(material)
    return jwt.Key.load(key.public_key() if hasattr(key, "public_key") else key, algorithm)


def _no_key(source: str, algorithm: str) -> str:
    return f"{source} has no public key for {algorithm}"
