"""Test the API with third-party HTTP clients on their default settings.

The programs in clients/ read one request per line, `METHOD URL FRAMING BASE64`, and print one
response per line, `STATUS BASE64`.
"""

import json
import os
import shutil
import subprocess
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

import httpx
import pytest
import requests

from cluster.gateway.requests.route_call import PREFIX
from tests.cluster.gateway.live import LiveGateway
from tremula.limits.keys import VALUE_BYTES_MAX

PROGRAMS = Path(__file__).parent / "clients"
BOUND_S = 300  # includes compiling
VALUE = bytes(range(256)) * (VALUE_BYTES_MAX // 256)
"""A value of the maximum size, which spans many packets."""


class Request(NamedTuple):
    """A request for a client to send. A streamed body has no length, so it is sent in chunks."""

    method: str
    url: str
    framing: Literal["none", "sized", "streamed"] = "none"
    body: bytes = b""


Responses = Iterator[tuple[int, bytes]]


def run(command: list[str], stdin: bytes) -> bytes:
    if shutil.which(command[0]) is None:
        missing = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        missing(f"{command[0]} is not installed; .ci/run names its Debian package")
    ran = subprocess.run(command, input=stdin, capture_output=True, timeout=BOUND_S)
    assert ran.returncode == 0, ran.stderr.decode()
    return ran.stdout


def with_program(command: list[str], plan: list[Request]) -> Responses:
    lines = [" ".join([*each[:3], b64encode(each.body).decode()]) for each in plan]
    for line in run(command, "\n".join(lines).encode()).splitlines():
        status, _, body = line.partition(b" ")
        yield int(status), b64decode(body)


def with_curl(options: list[str], plan: list[Request]) -> Responses:
    sending = {"none": [], "sized": ["--data-binary", "@-"], "streamed": ["--upload-file", "-"]}
    for method, url, framing, body in plan:
        command = ["curl", "-sS", "-w", "%{http_code}", *options, "-X", method, *sending[framing]]
        output = run([*command, url], body)
        yield int(output[-3:]), output[:-3]


def with_library(
    session: Callable[[], requests.Session | httpx.Client], argument: str, plan: list[Request]
) -> Responses:
    with session() as client:
        for method, url, framing, body in plan:
            content = {"none": None, "sized": body, "streamed": iter([body[:1], body[1:]])}[framing]
            response = client.request(method, url, **{argument: content})
            yield response.status_code, response.content


CLIENTS: dict[str, Callable[[list[Request]], Responses]] = {
    "curl": partial(with_curl, []),
    "curl-http2": partial(with_curl, ["--http2"]),
    "java": partial(with_program, ["java", str(PROGRAMS / "Client.java")]),
    "node": partial(with_program, ["node", str(PROGRAMS / "client.mjs")]),
    "go": partial(with_program, ["go", "run", str(PROGRAMS / "client.go")]),
    "requests": partial(with_library, requests.Session, "data"),
    "httpx": partial(with_library, httpx.Client, "content"),
}


@pytest.mark.slow
@pytest.mark.parametrize("client", CLIENTS)
def test_request_bodies_are_stored_unchanged(live: LiveGateway, client: str) -> None:
    """Covers sized and chunked bodies, bytes and JSON, and reusing a connection after an error."""
    api = f"http://127.0.0.1:{live.api.port}{PREFIX}"
    key, before = f"{api}/kv/{client}/%D0%BA%20%2F", live.client.status()["revision"]
    txn = json.dumps({"then": [{"put": {"key": client, "value": "é"}}]}, ensure_ascii=False)
    plan = [
        (Request("PUT", key, "sized", b"new"), 200, None),
        (Request("GET", key), 200, b"new"),
        (Request("PUT", key, "streamed", VALUE), 200, None),
        (Request("PUT", key, "sized", VALUE + b"!"), 413, None),
        (Request("PUT", f"{key}?misspelt=1", "sized", b"refused"), 400, None),
        (Request("GET", key), 200, VALUE),
        (Request("POST", f"{api}/topics/{client}", "sized", VALUE[:300]), 201, None),
        (Request("POST", f"{api}/txn", "streamed", txn.encode()), 200, None),
        (Request("GET", f"{api}/kv/{client}"), 200, "é".encode()),
        (Request("DELETE", key), 200, None),
        (Request("GET", key), 404, None),
    ]
    responses = CLIENTS[client]([request for request, _, _ in plan])
    for (request, status, body), response in zip(plan, responses, strict=True):
        assert response[0] == status, (request[:3], response[1][:200])
        assert body in (None, response[1]), request[:3]
    with live.client.subscribe(client, before + 1) as events:
        assert next(events).payload == VALUE[:300]


@pytest.mark.parametrize("accept", ["text/event-stream", "application/x-ndjson"])
def test_httpx_reads_an_event_as_one_line(live: LiveGateway, accept: str) -> None:
    """httpx also splits lines at Unicode separators, which JSON allows inside strings."""
    payload = "a\x85b\u2028c\u2029d"
    after = live.client.publish("lines", payload) - 1
    url = f"http://127.0.0.1:{live.api.port}{PREFIX}/events/stream?pattern=lines&after={after}"
    with httpx.stream("GET", url, headers={"Accept": accept}, timeout=BOUND_S) as response:
        line = next(line for line in response.iter_lines() if "payload" in line)
    message = json.loads(line.removeprefix("data: "))
    assert message.get("event", message)["data"]["payload"] == payload
