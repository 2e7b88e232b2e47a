"""An OpenID Connect provider on loopback, and signed tokens for tests."""

import io
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

import jwt
import trio
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from cluster.core.access.identity_provider import IdentityProvider
from cluster.core.access.jwt_keys import DISCOVERY_PATH
from cluster.core.config.models import JwtSection
from cluster.core.system.logs import NodeLog
from tremula.errors import Unreachable

KEY: Final = ec.generate_private_key(ec.SECP256R1())
OTHER_KEY: Final = ec.generate_private_key(ec.SECP256R1())
PUBLIC: Final = KEY.public_key().public_bytes(
    serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
)
ISSUER: Final = "https://idp.example"
CLAIMS: Final = {"iss": ISSUER, "aud": "tremula", "sub": "ann", "roles": ["ops", "dev"]}


def signed_token(
    key: Any = KEY, algorithm: str = "ES256", left_s: int = 600, kid: str = "", **claims: Any
) -> str:
    """Return a signed JWT that is valid unless the arguments override something."""
    all_claims = {**CLAIMS, "exp": int(time.time()) + left_s, **claims}
    present = {name: value for name, value in all_claims.items() if value is not None}
    prepared = None if key is None else jwt.Key.load(key, algorithm)
    return jwt.encode(present, prepared, algorithm, {"kid": kid} if kid else None)


def jwks(**keys: Any) -> dict[str, Any]:
    """Return the JWKS of private keys by their `kid`."""
    public = partial(jwt.algorithms.ECAlgorithm.to_jwk, as_dict=True)
    return {"keys": [{**public(key.public_key()), "kid": kid} for kid, key in keys.items()]}


class LoggingProvider(IdentityProvider):
    """A node's view of a provider, with its log in memory."""

    def __init__(self, **settings: Any) -> None:
        self.output = io.StringIO()
        log = NodeLog(self.output, node="a", level="info", format="json", wall_ms=lambda: 0)
        super().__init__(JwtSection(**{"issuer": (ISSUER,), "algorithm": "ES256", **settings}), log)

    @property
    def lines(self) -> list[dict[str, Any]]:
        """The lines of the log."""
        return [json.loads(line) for line in self.output.getvalue().splitlines()]

    async def accepts(self, token: str) -> bool:
        """Return whether a token is known to be valid."""
        try:
            return await self.authenticate(token, {"ops"}) is not None
        except Unreachable:
            return False


class ProviderServer:
    """Serves JSON documents by path. A number in place of a document is an error status."""

    def __init__(self) -> None:
        self.url = ""
        self.documents: dict[str, Any] = {"/keys": jwks(one=KEY)}
        self.requests: list[str] = []
        self.gate = trio.Semaphore(1)  # a test holds it to stall the responses

    async def serve(self, stream: trio.SocketStream) -> None:
        """Respond to one request."""
        with suppress(trio.BrokenResourceError):
            path = (await stream.receive_some()).split()[1].decode()
            self.requests.append(path)
            async with self.gate:
                document = self.documents.get(path, 404)
            status, body = document if isinstance(document, int) else 200, json.dumps(document)
            await stream.send_all(f"HTTP/1.0 {status} X\r\n\r\n{body}".encode())


@asynccontextmanager
async def provider_server() -> AsyncIterator[ProviderServer]:
    """Run a provider whose issuer is its URL with a trailing slash, like Auth0's."""
    server = ProviderServer()
    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(
            partial(trio.serve_tcp, server.serve, 0, host="127.0.0.1")
        )
        server.url = f"http://127.0.0.1:{listener.socket.getsockname()[1]}/"
        server.documents[DISCOVERY_PATH] = {"issuer": server.url, "jwks_uri": f"{server.url}keys"}
        yield server
        nursery.cancel_scope.cancel()
