"""Run the example of each route in a shell.

Upper-case placeholders are filled from earlier responses, so they refer to real objects such as a
leased event, a dead letter or a job.
"""

import json
import re
import shlex
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from cluster.gateway.routes.table import ROUTES, Route
from tests.harness.waiting import TIMEOUT_S, until_sync

METHODS: Final = ("PUT", "GET", "POST", "DELETE")
"""In this order each example finds what it needs, and a second run starts from the same state."""
_PLACEHOLDER: Final = re.compile(r"\b[A-Z]+\b")
_DATA: Final = ("-d", "--data-binary")
_OPTIONS: Final = "--silent --show-error --write-out '\\n%{http_code}'"
RECEIVER: Final = "127.0.0.1:5000"
"""The webhook address in the examples. Tests replace it with their own."""
HANDLER = """
[[hooks.handlers]]
name = "charge_card"
pattern = "cards.charged"
type = "shell"
command = ["true"]
"""


class Example(NamedTuple):
    """The request that a route's example makes."""

    method: str
    target: str  # the path below the API, and the query
    body: bytes


def parse_example(route: Route, known: Mapping[str, str]) -> Example:
    """Turn curl arguments into a request. A placeholder that is not in `known` becomes 1."""
    words = shlex.split(route.example)
    body = next((words[at + 1] for at, word in enumerate(words) if word in _DATA), "")
    target, body = (
        _PLACEHOLDER.sub(lambda word: known.get(word[0], "1"), each) for each in (words[-1], body)
    )
    return Example(route.method, target.removeprefix("$api"), body.encode())


class ExampleRunner:
    """Runs the examples of all routes with `curl`, creating a schedule, a queue and a group."""

    def __init__(self, api: str, token: str, authority: Path) -> None:
        credentials = f"--cacert '{authority}' -H 'Authorization: Bearer {token}'"
        self._start = f"api={api}; curl {_OPTIONS} {credentials}"
        self._address = urlsplit(api).netloc
        self.known: dict[str, str] = {}

    def run_all(self) -> None:
        """Run every example, and assert that it gets one of its route's success statuses."""
        self.prepare()
        for route in sorted(ROUTES, key=lambda route: METHODS.index(route.method)):
            status, response = self.run(route)
            if status == 409 and route.path.endswith("/ok-to-stop"):
                continue  # the right answer while another node is down
            assert str(status) in route.success_statuses.split(), (
                route.method,
                route.path,
                status,
                response,
            )

    def run(self, route: Route) -> tuple[int, str]:
        """Run a route's example, and return the response's status and body."""
        example = _PLACEHOLDER.sub(lambda word: self.known.get(word[0], word[0]), route.example)
        status, response = self._curl(example)
        if route.path.endswith("/fetch"):
            events = json.loads(response)["events"]
            assert events, f"nothing to fetch: {route.path}"
            self.known["RECEIPT"] = events[0]["receipt"]
        if route.method == "POST" and route.path.endswith("/replays"):
            self.known["REPLAY"] = str(json.loads(response)["id"])
        return status, response

    def _curl(self, words: str) -> tuple[int, str]:
        command = ["sh", "-c", f"{self._start} {words.replace(RECEIVER, self._address)}"]
        completed = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S)
        response, _, status = completed.stdout.decode().rpartition("\n")
        assert status.isdigit(), (words, completed.stderr.decode())
        return int(status), response

    def _request(self, path: str, fields: object) -> Any:
        status, response = self._curl(f"-d '{json.dumps(fields)}' $api{path}")
        assert status < 300, (path, status, response)
        return json.loads(response)

    def _delivery(self) -> str:
        """Return the number of a delivery attempt, which fails because no network is allowed."""
        url = "$api/webhooks/ep_shop/deliveries"
        items = until_sync(lambda: json.loads(self._curl(url)[1]), "a delivery attempt")
        assert "open_networks" in items[0]["error"]
        return str(items[0]["number"])

    def prepare(self) -> None:
        """Create events, a dead letter, a job, a second queue, a token and a webhook."""
        group = {"pattern": "orders.>", "mode": "competing"}
        self._curl(f"-X PUT -d '{json.dumps(group)}' $api/groups/billing")
        for number in range(3):
            event = self._request("/topics/orders.created", {"id": number})
        (leased,) = self._request("/groups/billing/fetch", {"member": "w0", "wait": 30})["events"]
        response = {"receipt": leased["receipt"], "verdict": "dead", "error": "no such card"}
        self._request("/groups/billing/settle", {"member": "w0", "answers": [response]})
        self._curl(
            '-d \'{"name": "shop", "roles": ["reader"]}\' $api/tokens'
        )  # already exists on the second run
        self._curl("-X PUT -d '{}' $api/queues/urgent")
        job = self._request("/queues/mail/jobs", {"name": "send", "delay": "1h"})
        request = self._request("/requests/prices.get?timeout_ms=600000", "apples")
        webhook = {"definition": {"url": f"http://{RECEIVER}/hook", "pattern": "orders.>"}}
        self._curl(f"-d '{json.dumps({**webhook, 'options': {'name': 'shop'}})}' $api/webhooks")
        event = self._request("/topics/orders.created", {"id": 3})
        self.known = {
            "REQUEST": str(request["id"]),
            "REVISION": str(event["revision"]), "LETTER": leased["receipt"].partition(".")[0],
            "JOB": str(job["id"]), "DELIVERY": self._delivery(),
            "LEASE": self._request("/leases", {"ttl": "1h"})["id"],
            "ERASURE": str(self._request("/erasures", {"key": "old-password"})["id"]),
        }  # fmt: skip
