"""Send generated requests to one server, and make its responses comparable with another's."""

import base64
import json
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any, Final

from tests.etcd_clients.differential.requests import Message, Revision
from tests.harness.ports import HOST
from tests.harness.waiting import TIMEOUT_S

REVISIONS: Final = {"revision", "create_revision", "mod_revision", "compact_revision"}
IDENTITIES: Final = {"cluster_id", "member_id", "raft_term"}
SORTED_BY: Final = {
    "VERSION": "version",
    "CREATE": "create_revision",
    "MOD": "mod_revision",
    "VALUE": "value",
}


class Server:
    """One server, with the revisions that it has reported. Only this object may write to it."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._connection = HTTPConnection(HOST, port, timeout=TIMEOUT_S)
        self._watches: list[HTTPConnection] = []
        self.revisions: list[int] = []

    def close(self) -> None:
        for connection in (self._connection, *self._watches):
            connection.close()

    def reset(self) -> None:
        """Delete all keys, leases and history, so that a seed does not depend on earlier ones."""
        for lease in self._post("lease/leases", {})[1].get("leases", []):
            self._post("lease/revoke", lease)
        self._post("kv/put", {"key": b"a"})
        _, deleted = self._post("kv/deleterange", {"key": b"\0", "range_end": b"\0"})
        self.revisions = [int(deleted["header"]["revision"])]
        assert self._post("kv/compaction", {"revision": Revision(0)})[0] == 200

    def call(self, path: str, request: Message) -> tuple[int, Message]:
        """Return the HTTP status and the normalized response."""
        status, response = self._post(path, request)
        response = response.get("result", response)
        if status != 200:
            return status, {name: response[name] for name in ("error", "message", "code")}
        revision = int(response["header"]["revision"])
        assert revision >= self.revisions[-1], f"the revision went back: {response}"
        if revision > self.revisions[-1]:
            self.revisions.append(revision)
        response = self._numbered(response)
        _drop_unspecified(path, request, response)
        return status, response

    def watch(self, request: Message) -> Iterator[Message]:
        """Yield the normalized messages of a watch. It starts with the first `next`."""
        self._watches.append(connection := HTTPConnection(HOST, self._port, timeout=TIMEOUT_S))
        with closing(connection):
            connection.request("POST", "/v3/watch", self._encode({"create_request": request}))
            with connection.getresponse() as lines:
                for line in lines:
                    message = json.loads(line)["result"]
                    if not message.get("created"):
                        del message["header"]  # its revision depends on timing
                    yield self._numbered(message)

    def _post(self, path: str, request: Message) -> tuple[int, Message]:
        self._connection.request("POST", f"/v3/{path}", self._encode(request))
        response = self._connection.getresponse()
        return response.status, json.loads(response.read())

    def _encode(self, request: Message) -> str:
        def encode(value: bytes | Revision) -> str:
            if isinstance(value, Revision):
                return str(self.revisions[value.position] + value.offset)
            return base64.b64encode(value).decode()

        return json.dumps(request, default=encode)

    def _numbered(self, value: Any, name: str = "") -> Any:
        """Replace each revision with its position, and drop the ids of the cluster."""
        if isinstance(value, dict):
            return {k: self._numbered(v, k) for k, v in value.items() if k not in IDENTITIES}
        if isinstance(value, list):
            return [self._numbered(each) for each in value]
        if name in REVISIONS and int(value) in self.revisions:
            return self.revisions.index(int(value))
        return value


def _drop_unspecified(path: str, request: Message, response: Message) -> None:
    """Remove what etcd leaves to chance: remaining time, and the order of lists and of ties."""
    if path == "lease/timetolive":
        response["TTL"] = min(int(response["TTL"]), 1)
        response.get("keys", []).sort()
    elif path == "lease/leases":
        response.get("leases", []).sort(key=str)
    elif path.endswith("range") and (field := SORTED_BY.get(request.get("sort_target", ""))):
        found = response.get("kvs", [])
        order = response["order"] = [each.get(field) for each in found]
        if response.get("more"):  # the limit may have cut through the last tie
            found[:] = [each for each in found if each.get(field) != order[-1]]
        found.sort(key=lambda each: each["key"])
    elif path.endswith("txn"):
        branch = request["success" if response.get("succeeded") else "failure"]
        for operation, result in zip(branch, response.get("responses", []), strict=True):
            ((kind, inner),) = operation.items()
            _drop_unspecified(kind, inner, result[kind.replace("request", "response")])
