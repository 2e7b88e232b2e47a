"""The examples of the table of routes, as a shell runs them.

What capitals stand for comes from earlier answers, so everything is really there: an event that was
leased, a dead letter, a job.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from cluster.gateway.routes import ROUTES, Route
from tests.waiting import TIMEOUT_S, until_sync

METHODS: Final = ("PUT", "GET", "POST", "DELETE")
"""In this order each finds what it needs, and the next walk begins as the first one did."""
_CAPITALS: Final = re.compile(r"\b[A-Z]+\b")
_DATA: Final = ("-d", "--data-binary")
_OPTIONS: Final = "--silent --show-error --write-out '\\n%{http_code}'"
RECEIVER: Final = "127.0.0.1:5000"
"""Where the webhooks of the examples point. Tests replace it with an address of their own."""


class Example(NamedTuple):
    """The request that the example of a route makes."""

    method: str
    target: str  # the path below the API, and the query
    body: bytes


def parse_example(route: Route, known: Mapping[str, str]) -> Example:
    """Turn the arguments for curl into a request. A capital word that is not `known` becomes 1."""
    words = shlex.split(route.example)
    body = next((words[at + 1] for at, word in enumerate(words) if word in _DATA), "")
    target, body = (
        _CAPITALS.sub(lambda word: known.get(word[0], "1"), each) for each in (words[-1], body)
    )
    return Example(route.method, target.removeprefix("$api"), body.encode())


class Walk:
    """Goes through all routes with `curl`; a schedule, a queue and a group are made on the way."""

    def __init__(self, api: str, token: str, authority: Path) -> None:
        shown = f"--cacert '{authority}' -H 'Authorization: Bearer {token}'"
        self._start = f"api={api}; curl {_OPTIONS} {shown}"
        self._address = urlsplit(api).netloc
        self.known: dict[str, str] = {}

    def everything(self) -> None:
        """Each example has to do what it is for; AssertionError: one did not."""
        self.prepare()
        for route in sorted(ROUTES, key=lambda route: METHODS.index(route.method)):
            status, answer = self.run(route)
            assert str(status) in route.done.split(), (route.method, route.path, status, answer)

    def run(self, route: Route) -> tuple[int, str]:
        """The status and the body that the example of a route is answered with."""
        example = _CAPITALS.sub(lambda word: self.known.get(word[0], word[0]), route.example)
        status, answer = self._curl(example)
        if route.path.endswith("/fetch"):
            events = json.loads(answer)["events"]
            assert events, f"nothing to fetch: {route.path}"
            self.known["RECEIPT"] = events[0]["receipt"]
        if route.method == "POST" and route.path.endswith("/replays"):
            self.known["REPLAY"] = str(json.loads(answer)["id"])
        return status, answer

    def _curl(self, words: str) -> tuple[int, str]:
        command = ["sh", "-c", f"{self._start} {words.replace(RECEIVER, self._address)}"]
        ran = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S)
        answer, _, status = ran.stdout.decode().rpartition("\n")
        assert status.isdigit(), (words, ran.stderr.decode())
        return int(status), answer

    def _ask(self, path: str, fields: object) -> Any:
        status, answer = self._curl(f"-d '{json.dumps(fields)}' $api{path}")
        assert status < 300, (path, status, answer)
        return json.loads(answer)

    def _delivery(self) -> str:
        """The number of an attempt: the node refused to send it, since nobody opened a network."""
        url = "$api/webhooks/ep_shop/deliveries"
        items = until_sync(lambda: json.loads(self._curl(url)[1]), "a delivery attempt")
        assert "no opened network" in items[0]["error"]
        return str(items[0]["number"])

    def prepare(self) -> None:
        """Events, one of which is a dead letter, a job, another queue, and a token."""
        group = {"pattern": "orders.>", "mode": "competing"}
        self._curl(f"-X PUT -d '{json.dumps(group)}' $api/groups/billing")
        for number in range(3):
            event = self._ask("/topics/orders.created", {"id": number})
        (leased,) = self._ask("/groups/billing/fetch", {"member": "w0", "wait": 30})["events"]
        answer = {"receipt": leased["receipt"], "verdict": "dead", "error": "no such card"}
        self._ask("/groups/billing/settle", {"member": "w0", "answers": [answer]})
        self._curl(
            '-d \'{"name": "shop", "roles": ["reader"]}\' $api/tokens'
        )  # is there already at the second walk
        self._curl("-X PUT -d '{}' $api/queues/urgent")
        job = self._ask("/queues/mail/jobs", {"name": "send", "delay": "1h"})
        request = self._ask("/requests/prices.get?timeout_ms=600000", "apples")
        webhook = {"definition": {"url": f"http://{RECEIVER}/hook", "pattern": "orders.>"}}
        self._curl(f"-d '{json.dumps({**webhook, 'options': {'name': 'shop'}})}' $api/webhooks")
        event = self._ask("/topics/orders.created", {"id": 3})
        self.known = {
            "REQUEST": str(request["id"]),
            "REVISION": str(event["revision"]), "LETTER": leased["receipt"].partition(".")[0],
            "JOB": str(job["id"]), "DELIVERY": self._delivery(),
        }  # fmt: skip
