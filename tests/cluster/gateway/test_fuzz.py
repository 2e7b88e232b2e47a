"""Every route and the WebSocket get wrong types, deep nesting and extreme sizes from a seed.

No request may crash anything or get a 5xx, and a refused one may commit nothing. Each request is
the example of its route with a few changes, so that most get past the first check. For a long run:

    TREMULA_FUZZ_SEEDS=100:120 TREMULA_FUZZ_CASES=300 pytest tests/cluster/gateway/test_fuzz.py

Each seed has a new node, and sends that many requests to each route with a JSON body, and a third
as many to the others. TREMULA_FUZZ_ROUTES="POST /webhooks" selects routes by a regular expression.
"""

import json
import os
import re
from collections.abc import Iterator
from http import HTTPStatus
from pathlib import Path
from random import Random
from typing import Any, is_typeddict
from urllib.parse import parse_qsl, quote

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from cluster.core.api.validation import without_null
from cluster.gateway.requests.route_call import PREFIX, STREAM_PATH
from cluster.gateway.routes.table import ROUTES, Route
from cluster.gateway.webhooks.incoming_events import KEY_REUSED
from hooks.configuration import keys
from hooks.configuration import vetoes as veto_config
from tests.cluster.gateway.examples import (
    HANDLER,
    METHODS,
    RECEIVER,
    Example,
    ExampleRunner,
    parse_example,
)
from tests.cluster.gateway.http_client import HttpResponse
from tests.cluster.gateway.live import INCOMING, LiveGateway, live_gateway, request, signature
from tests.harness.gateways import TIMEOUT_S
from tremula.values import exact_json
from tremula.values.exact_json import Number as Verbatim

SEEDS = range(*map(int, os.environ.get("TREMULA_FUZZ_SEEDS", "0:1").split(":")))
CASES = int(os.environ.get("TREMULA_FUZZ_CASES", "25"))
SELECTED = [
    route
    for route in sorted(ROUTES, key=lambda route: METHODS.index(route.method))
    if re.search(os.environ.get("TREMULA_FUZZ_ROUTES", ""), f"{route.method} {route.path}")
]

NUMBERS = (
    "0", "-1", "-0", "61", "1001", "1.5", "1e400", "NaN", "9" * 30, "9" * 5_000,
    *(str(2**bits + step) for bits in (31, 62, 63, 64) for step in (-1, 0)), str(-(2**63)),
)  # fmt: skip
TEXTS = (
    "", " ", "x", "\0", "\n", "²", "é\U0001f600", "\ud800", "*", ">", "a..b", "../", "%", "{", "1s",
    "0s", "9" * 20 + "d", "1/0s", "0.0", "true", "hooks.kv.x", "0001-01-01", "9999-12-31T23:59",
    "x" * 300, "x" * 5_000, "a." * 10_000,
)  # fmt: skip
STRUCTURES = (
    "null", "true", "false", "[]", "{}", "[[]]", "[null]", "[{}]", '["v1"]', '{"": {}}',
    *("[" * depth + "]" * depth for depth in (100, 250, 600, 1_500, 100_000)),
    *('{"a":' * depth + "1" + "}" * depth for depth in (100, 250, 1_500)),
)  # fmt: skip
LARGE = (
    "x" * 1_100_000, "1s" * 500_000, "x" * 4_200_000, [1] * 20_000, ["1s"] * 10_000,
    {str(name): "v" for name in range(20_000)}, [[1] * 100] * 3_000,
)  # fmt: skip
HEADERS = (
    "Accept", "Authorization", "Content-Digest", "Content-Encoding", "Content-Type", "Expect",
    "Idempotency-Key", "If-Match", "If-None-Match", "Last-Event-ID", "Origin", "Upgrade",
    "Tremula-Break-Glass", "X-Forwarded-For", "X-Request-Id",
)  # fmt: skip
UNLISTED = {"definition": [*keys.KEYS, "secret", "body"], "rule": [*veto_config.KEYS]}
"""Option names for the objects whose error messages do not list them."""


class Mutator:
    """Generates hostile variants of a valid request."""

    def __init__(self, random: Random, names: list[str]) -> None:
        self.random = random
        self.names = names  # for new members of objects

    def learn(self, refusal: HttpResponse) -> list[str]:
        """Collect and return the names of options from a refusal that lists them."""
        lists = re.findall(r"(?:[a-z_]+, )+[a-z_]+", refusal.body[:2_000].decode(errors="ignore"))
        found = [name for each in lists for name in each.split(", ") if refusal.status == 400]
        self.names += [name for name in found if name not in self.names]
        return found

    def text(self) -> bytes:
        """Return something for a path, a query or a header."""
        if self.random.random() < 0.1:
            return self.random.choice((b"\xff", b"\xc3", b"x" * 40_000))
        return self.random.choice(NUMBERS + TEXTS).encode(errors="surrogatepass")

    def value(self) -> Any:
        """Return something for a JSON document."""
        choice, kind = self.random.choice, self.random.random()
        if kind < 0.02:
            return choice(LARGE)
        if kind < 0.2:
            return choice(([self.value()], {choice(self.names): self.value()}))
        return choice(TEXTS) if kind < 0.5 else Verbatim(choice(NUMBERS + STRUCTURES))

    def document(self, value: Any) -> Any:
        """Return a copy with one change: a part is replaced, added or removed."""
        choice, kind = self.random.choice, self.random.random()
        if isinstance(value, dict) and kind < 0.95:
            if kind < 0.4 or not value:
                return {**value, choice(self.names): self.value()}
            name = choice(list(value))
            rest = {other: each for other, each in value.items() if other != name}
            return rest if kind < 0.45 else {**rest, name: self.document(value[name])}
        if isinstance(value, list) and value and kind < 0.8:
            return [self.document(value[0]), *value[1:]]
        return self.value()

    def request(self, route: Route, target: str, body: bytes, *headers: str) -> bytes:
        """Return the request with one or two of its parts changed."""
        random = self.random
        path, _, query_string = target.partition("?")
        segments = path.split("/")
        query = {name: value for name, value in parse_qsl(query_string) if name != "wait"}
        document = json.loads(body or b"{}") if route.body is not bytes else {}
        document.pop("wait", None)
        parameters = [at for at, each in enumerate(route.path.split("/")) if "{" in each]
        names = [each.name for each in route.query_parameters]
        parts = ["header", "body", *["path"] * len(parameters), *["query"] * len(names)]
        parts += ["body"] * (8 if route.body_fields else 0)
        for part in random.choices(parts, k=random.choice((1, 1, 2))):
            if part == "path":
                segments[random.choice(parameters)] = quote(self.text(), safe="")
            elif part == "query":
                query[random.choice(names)] = quote(self.text(), safe="")
            elif part == "header":
                name = random.choice([*HEADERS, *route.headers.split() * 5])
                headers += (f"{name}: {self.text().decode('latin-1').replace(chr(10), '')}",)
            else:
                document = self.document(document)
        if document != {}:
            body = exact_json.dumps(document).encode()
        elif route.body is not bytes:
            body = b""
        target = "/".join(segments) + "?" + "&".join(map("=".join, query.items()))
        return request(route.method, target, body, *headers)


def check(live: LiveGateway, sent: bytes) -> HttpResponse:
    before = live.commits()
    response = live.exchange(sent)
    summary = f"{sent[:700]!r} ... {sent[-200:]!r} -> {response.status} {response.body[:300]!r}"
    assert response.status < 500, summary
    # A precondition may be checked by a transaction, which is committed even if its compares fail.
    is_refused = response.status >= 400 and response.status != HTTPStatus.PRECONDITION_FAILED
    after = live.commits()
    if sent.startswith(f"POST {INCOMING} ".encode()) and KEY_REUSED.encode() in response.body:
        before["txn"] = before.get("txn", 0) + 1  # a transaction has found the key in use
    if response.status == HTTPStatus.NOT_FOUND:  # only a committed renewal finds its lease gone
        before["lease.renew"] = after["lease.renew"] = 0
    assert not is_refused or after == before, summary
    if "json" in response.headers.get("content-type", "") and response.body:
        exact_json.loads(response.body.decode())
    return response


def sweep_options(
    live: LiveGateway, mutator: Mutator, route: Route, example: Example, auth: str
) -> None:
    """Give each option of each object a value of every type. Only a node knows these names."""

    def send(member: str, name: str, value: object) -> HttpResponse:
        document = json.loads(example.body or b"{}")
        document.setdefault(member, {})[name] = value
        return check(
            live, request(route.method, example.target, json.dumps(document).encode(), auth)
        )

    for member in _object_fields(route):
        listed = mutator.learn(send(member, "no such option at all", 1))
        mutator.names += UNLISTED.get(member, ())
        for name in UNLISTED.get(member, listed):
            for value in (["v1"], {"a": []}, -1.5, "\0", True):
                send(member, name, value)


def socket_messages(mutator: Mutator) -> Iterator[str | bytes]:
    yield from (b"binary", "", "{", "[" * 60_000)
    for number in range(min(4 * CASES, 500)):
        valid = {"subscribe": {"id": number, "pattern": "orders.>", "after": 1}}
        yield exact_json.dumps(mutator.document(valid if number % 4 else {"unsubscribe": number}))
        yield json.dumps({"unsubscribe": number})


def fuzz_socket(live: LiveGateway, mutator: Mutator, authorization: str) -> None:
    """Only a message above the size limit may end the connection."""
    url = f"ws://127.0.0.1:{live.api.port}{STREAM_PATH}"
    for message in socket_messages(mutator):
        with connect(url, additional_headers={"Authorization": authorization}) as page:
            try:
                page.send(message)
                page.send('{"unsubscribe": "last"}')
                while exact_json.loads(str(page.recv(TIMEOUT_S)))["id"] != "last":
                    pass
            except ConnectionClosed:
                assert len(message) > 64 * 1024, message[:300]


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("seed", SEEDS)
def test_hostile_requests_are_refused_without_harm(tmp_path: Path, seed: int) -> None:
    """The routes come from the route table, so a new one is covered without a change here."""
    random = Random(seed)
    with live_gateway(tmp_path, HANDLER) as live:
        address = f"127.0.0.1:{live.api.port}"
        token = live.api("POST", "/tokens", {"name": "fuzzer", "roles": ["admin"]}).json["token"]
        walk = ExampleRunner(f"http://{address}{PREFIX}", token, Path(os.devnull))
        walk.prepare()
        known, bearer = {**walk.known, "RECEIPT": "7.1"}, f"Bearer {token}"
        header = f"Authorization: {bearer}"
        for route in SELECTED:
            example = parse_example(route, known)
            example = example._replace(
                body=example.body.replace(RECEIVER.encode(), address.encode())
            )
            _, target, body = example
            mutator = Mutator(random, ["name", *(each.name for each in route.body_fields)])
            sweep_options(live, mutator, route, example, header)
            for _ in range(CASES if route.body_fields else CASES // 3):
                mutator.learn(check(live, mutator.request(route, target, body, header)))
            if route.method == "PUT":  # later routes need what it defines
                live.api("PUT", target, body, Authorization=bearer)
        fuzz_socket(live, Mutator(random, ["id", "pattern", "after", "subscribe"]), bearer)
        assert live.api("GET", "/health", Authorization=bearer).json["gateway"] == {"faults": 0}


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_hostile_incoming_webhooks(live: LiveGateway, seed: int) -> None:
    """The requests are signed, so that they get past the signature check."""
    mutator = Mutator(Random(seed), ["type"])
    for _ in range(CASES):
        body = exact_json.dumps(mutator.value()).encode()
        value = mutator.text().decode("latin-1").replace("\n", "")
        header = f"{mutator.random.choice(HEADERS + ('Content-Type',) * 5)}: {value}"
        check(live, request("POST", INCOMING, body, signature(body), header))


def _object_fields(route: Route) -> list[str]:
    return [each.name for each in route.body_fields if is_typeddict(without_null(each.type))]
