"""The header `Idempotency-Key`: send a route's mutation with the key, so that it applies once.

The cluster stores the mutation's result, from which the route builds the same response again.

`respond_once` replaces the call's client with one that adds the key, and runs the route.
"""

import re
from collections.abc import Awaitable, Callable
from hashlib import sha256
from http import HTTPStatus
from typing import Final

from starlette.responses import Response

from cluster.gateway.protocol.headers import header
from cluster.gateway.protocol.problems import problem
from cluster.gateway.requests.route_call import RouteCall
from cluster.gateway.routes.table import Route
from tremula.client.connection.call import RESULT_FORGOTTEN
from tremula.errors import Malformed, RetryRefused
from tremula.limits.keys import IDEMPOTENCY_KEY_BYTES_MAX
from tremula.protocol import encode

_QUOTED: Final = re.compile(r'"((?:[^"\\]|\\["\\])*)"')
_ESCAPE: Final = re.compile(r"\\(.)")


async def respond_once(
    route: Route, call: RouteCall, given: str, handle: Callable[[], Awaitable[Response]]
) -> Response:
    """Handle a request whose header has the value `given`."""
    key = _parse(given)
    context = await call.decode(_context, route, call)
    call.client, call.has_idempotency_key = call.client._with_key(key, context), True
    try:
        return await handle()
    except RetryRefused as error:
        if error.reason != RESULT_FORGOTTEN:
            raise
        detail = "the request was applied earlier, but its response is no longer stored"
        return problem(HTTPStatus.GONE, detail, code=error.reason, outcome="unknown")


def _parse(given: str) -> str:
    """Return the key. The IETF draft puts it in quotes (RFC 8941, 3.3.3); most clients do not."""
    quoted = _QUOTED.fullmatch(given)
    key = _ESCAPE.sub(r"\1", quoted[1]) if quoted else given
    if not key or len(given.encode()) > IDEMPOTENCY_KEY_BYTES_MAX:
        raise Malformed(f"Idempotency-Key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes")
    return key


def _context(route: Route, call: RouteCall) -> bytes:
    """Hash the parts of a request that must be the same in a retry.

    Other headers matter only if they become arguments, which the cluster compares itself.
    """
    conditions = [header(call.request, name) for name in (b"if-match", b"if-none-match")]
    head = route.method, route.path, sorted(call.path.items()), sorted(call.query.items())
    digest = sha256(encode([*head, *conditions]))
    digest.update(call.body)
    return digest.digest()
