"""The KV service and the small services, through gRPC and JSON."""

import json
import threading
from base64 import b64encode
from typing import Any

import pytest

from cluster.features.etcd import ranges
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.kv import WRITE_BYTES_MAX
from tests.cluster.gateway.etcd.grpc_client import GrpcClient, framed
from tests.harness.etcd.ports import TIMEOUT_S, LivePort
from tests.harness.waiting import until_sync
from tremula.client import ClientOptions


def b64(text: str) -> str:
    return b64encode(text.encode()).decode()


def put_of(key: bytes, value: bytes = b"v") -> dict[str, Any]:
    return {"request_put": {"key": key, "value": value}}


def test_both_apis_see_the_same_keys(port: LivePort, grpc: GrpcClient) -> None:
    """A key has its previous value, its past revisions and its deletion on every API."""
    port.client.put("same/k", b"1")
    put = grpc.call("KV/Put", pb.PutRequest(key=b"same/k", value=b"2", prev_kv=True))
    assert put.prev_kv.value == b"1"
    assert port.client.get("same/k").value == b"2"
    past = pb.RangeRequest(key=b"same/k", revision=put.prev_kv.mod_revision)
    assert [put.prev_kv] == [*grpc.call("KV/Range", past).kvs]
    found = port.etcd("kv/range", key=b64("same/k"))
    assert found["kvs"] == [
        {
            "key": b64("same/k"), "create_revision": str(put.prev_kv.create_revision),
            "mod_revision": str(put.header.revision), "version": "2", "value": b64("2"),
        }
    ]  # fmt: skip
    gone = port.etcd("kv/deleterange", key=b64("same/"), rangeEnd=b64("same0"), prev_kv=True)
    assert (gone["deleted"], gone["prev_kvs"]) == ("1", found["kvs"])
    assert [*port.etcd("kv/range", key=b64("same/k"))] == ["header"]


def test_concurrent_puts_have_their_own_outcomes(port: LivePort, grpc: GrpcClient) -> None:
    """They share an operation of the log, but neither a revision nor an error."""
    requests = [pb.PutRequest(key=b"many/%d" % (n % 20), value=b"%d" % n) for n in range(40)]
    requests[7].lease, requests[8].key = 404, b"many/\xff"
    streams = [grpc.open("KV/Put") for _ in requests]
    for stream, request in zip(streams, requests, strict=True):
        grpc.h2.send_data(stream, framed(request), end_stream=True)
    grpc.flush()
    assert grpc.status(streams[7]) == (5, "etcdserver: requested lease not found")
    assert grpc.status(streams[8])[0] == 3
    del streams[7:9], requests[7:9]
    headers = [grpc.receive(stream, pb.PutResponse).header for stream in streams]
    assert len({header.revision for header in headers}) == len(requests)
    for header, request in zip(headers, requests, strict=True):
        found = grpc.call("KV/Range", pb.RangeRequest(key=request.key, revision=header.revision))
        assert (found.kvs[0].mod_revision, found.kvs[0].value) == (header.revision, request.value)
        assert header.raft_term == found.header.raft_term


def test_nested_transaction_has_one_revision(port: LivePort) -> None:
    """JSON takes enums and integers in both forms, and inner responses have the revision."""
    key = b64("nested/a")
    inner = {
        "compare": [{"key": key, "target": 0, "result": "GREATER", "version": "0"}],
        "failure": [{"requestPut": {"key": b64("nested/b")}}, {"request_range": {"key": key}}],
    }
    response = port.etcd(
        "kv/txn", unknown=1, compare=[{"key": key, "target": "CREATE", "create_revision": 0}],
        success=[{"request_put": {"key": key}}, {"request_txn": inner}],
    )  # fmt: skip
    header = {"revision": response["header"]["revision"]}
    put, nested = response["responses"]
    assert response["succeeded"]
    assert put == {"response_put": {"header": header}}
    assert "succeeded" not in nested["response_txn"]
    read = nested["response_txn"]["responses"][1]["response_range"]
    assert read["kvs"][0]["mod_revision"] == header["revision"]


@pytest.mark.slow
def test_range_without_limit_joins_pages(port: LivePort, grpc: GrpcClient) -> None:
    """The largest values fit, and a response may exceed a node's page and every window."""
    size = WRITE_BYTES_MAX - 100
    for number in range(4):
        grpc.call("KV/Put", pb.PutRequest(key=b"large/%d" % number, value=bytes([number]) * size))
    request = pb.RangeRequest(key=b"large/", range_end=b"large0", sort_order="DESCEND")
    found = grpc.call("KV/Range", request)
    assert [bytes([n]) * size for n in (3, 2, 1, 0)] == [each.value for each in found.kvs]
    assert (found.count, found.more) == (4, False)
    limited = port.etcd("kv/range", key=b64("large/"), range_end=b64("large0"), limit=3)
    assert (len(limited["kvs"]), limited["count"], limited["more"]) == (3, "4", True)


def test_compaction_removes_past_revisions(grpc: GrpcClient) -> None:
    """Reads and compactions below the floor fail with etcd's text."""
    request = pb.PutRequest(key=b"compacted")
    first, second = (grpc.call("KV/Put", request).header.revision for _ in range(2))
    grpc.call("KV/Compact", pb.CompactionRequest(revision=second))
    compacted = 11, "etcdserver: mvcc: required revision has been compacted"
    assert grpc.error("KV/Range", pb.RangeRequest(key=b"a", revision=first)) == compacted
    assert grpc.error("KV/Compact", pb.CompactionRequest(revision=second)) == compacted


INVALID = {
    "key is not provided": (3, "Put", pb.PutRequest()),
    "value is provided": (3, "Put", pb.PutRequest(key=b"k", value=b"v", ignore_value=True)),
    "lease is provided": (3, "Put", pb.PutRequest(key=b"k", lease=1, ignore_lease=True)),
    "key not found": (3, "Put", pb.PutRequest(key=b"missing", ignore_value=True)),
    "requested lease not found": (5, "Put", pb.PutRequest(key=b"k", lease=-7)),
    "request is too large": (3, "Put", pb.PutRequest(key=b"k", value=bytes(WRITE_BYTES_MAX))),
    "invalid sort option": (3, "Range", pb.RangeRequest(key=b"k", sort_order=9)),
    "mvcc: required revision is a future revision": (
        11, "Range", pb.RangeRequest(key=b"k", revision=(1 << 63) - 1),
    ),
    "duplicate key given in txn request": (3, "Txn", pb.TxnRequest(failure=[put_of(b"k")] * 2)),
    "too many operations in txn request": (
        3, "Txn", pb.TxnRequest(success=[put_of(b"%d" % n) for n in range(5_000)]),
    ),
}  # fmt: skip


@pytest.mark.parametrize("text", INVALID)
def test_invalid_request_gets_etcds_error(port: LivePort, grpc: GrpcClient, text: str) -> None:
    """The code and the text are etcd's, and nothing changes."""
    code, method, request = INVALID[text]
    revision = port.node.machine.revision
    assert grpc.error(f"KV/{method}", request) == (code, f"etcdserver: {text}")
    assert port.node.machine.revision == revision


@pytest.mark.parametrize(
    "body",
    [
        "{", "[]", '{"key": "a!b="}', '{"key": 1}', '{"key": "YQ==", "lease": 1.5}', "\xff",
        '{"key": "YQ==", "lease": "9223372036854775808"}', '{"key": "YQ==", "prev_kv": "yes"}',
        pytest.param("[" * 100_000, id="deep"),
    ],
)  # fmt: skip
def test_malformed_json_is_an_invalid_argument(port: LivePort, body: str) -> None:
    """Errors have the fields that clients of the JSON gateway read."""
    status, error = port.etcd.exchange("POST", "/v3/kv/put", body)
    assert (status, error["code"], error["error"]) == (400, 3, error["message"])


def test_everything_else_is_unimplemented(port: LivePort, grpc: GrpcClient) -> None:
    """Nothing pretends to work."""
    for method in ("Maintenance/Snapshot", "KV/RangeStream", "Auth/UserAdd", "Cluster/MemberAdd"):
        assert grpc.error(method, b"")[0] == 12
    assert port.etcd("lock/lock")["code"] == 12
    assert port.etcd.exchange("GET", "/v2/keys")[0] == 404
    assert port.etcd.exchange("GET", "/v3/kv/range")[0] == 405


def test_status_and_member_list_agree(port: LivePort, grpc: GrpcClient) -> None:
    """The only member is the leader, and names this port."""
    status = grpc.call("Maintenance/Status", pb.StatusRequest())
    (member,) = grpc.call("Cluster/MemberList", pb.MemberListRequest()).members
    assert status.leader == status.header.member_id == member.ID != 0
    assert [*member.clientURLs] == [f"http://127.0.0.1:{port.etcd.port}"]
    assert port.etcd.exchange("GET", "/version")[1]["etcdserver"] == status.version == "3.5.24"
    assert port.etcd.exchange("GET", "/health") == (200, {"health": "true", "reason": ""})
    assert not grpc.call("Maintenance/Alarm", pb.AlarmRequest()).alarms


def test_authenticate_without_tokens_is_not_enabled(port: LivePort, grpc: GrpcClient) -> None:
    """Clients that have a password continue without one after this error. It is audited."""
    revision = port.node.machine.revision
    request = pb.AuthenticateRequest(name="root", password="secret")
    refusal = 9, "etcdserver: authentication is not enabled"
    assert grpc.error("Auth/Authenticate", request) == refusal
    # The node logs it later, which would otherwise change the revision during another test.
    until_sync(lambda: port.node.machine.revision > revision)


def test_an_idempotency_key_is_refused(port: LivePort) -> None:
    """Ignoring it would make a retry look safe."""
    body, headers = json.dumps({"key": b64("keyed")}), {"Idempotency-Key": "a"}
    assert port.etcd.exchange("POST", "/v3/kv/put", body, **headers)[0] == 400
    assert port.client.get("keyed") is None


def test_web_pages_cannot_write(port: LivePort) -> None:
    """A browser sends `Origin` with every POST."""
    body = json.dumps({"key": b64("forged")})
    assert port.etcd.exchange("POST", "/v3/kv/put", body, Origin="https://a.example")[0] == 403
    assert port.client.get("forged") is None


@pytest.mark.full
def test_a_long_range_may_take_until_its_callers_deadline(
    grpc: GrpcClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The scans are held until one call has reached a deadline beyond the usual timeout."""
    released = threading.Event()

    def read_order(*arguments: Any, read: Any = ranges.read_order) -> Any:
        assert released.wait(TIMEOUT_S)
        return read(*arguments)

    grpc.call("KV/Put", pb.PutRequest(key=b"long/k"))
    monkeypatch.setattr(ranges, "read_order", read_order)
    request = pb.RangeRequest(key=b"long/", range_end=b"long0", sort_target="VALUE")
    streams = [grpc.open("KV/Range"), grpc.open("KV/Range", **{"grpc-timeout": "1M"})]
    for stream in streams:
        grpc.send(stream, framed(request), is_last=True)
    deadline = {"grpc-timeout": f"{ClientOptions().timeout_ms + 1_000}m"}
    assert grpc.error("KV/Range", request, **deadline) == (4, "context deadline exceeded")
    released.set()
    assert [grpc.receive(each, pb.RangeResponse).count for each in streams] == [1, 1]
