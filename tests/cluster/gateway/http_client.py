"""A minimal HTTP client for the gateway's API."""

import json
from http.client import HTTPConnection
from typing import Any, NamedTuple

from cluster.gateway.requests.route_call import PREFIX

TIMEOUT_S = 30


class HttpResponse(NamedTuple):
    """An HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class Api:
    """A minimal HTTP client for the gateway."""

    def __init__(self, port: int) -> None:
        self.port = port

    def __call__(self, method: str, path: str, body: Any = None, **headers: str) -> HttpResponse:
        """Send one request. A `body` that is not bytes is encoded as JSON."""
        sent = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        connection = HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)
        connection.request(method, PREFIX + path, sent, named)
        response = connection.getresponse()
        found = {name.lower(): value for name, value in response.getheaders()}
        answer = HttpResponse(response.status, found, response.read())
        connection.close()
        return answer
