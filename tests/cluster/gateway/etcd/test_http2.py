"""The gRPC transport, with clients that send bad input, cancel calls or do not read."""

import json
import os
import shutil
import socket
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from google.protobuf.wrappers_pb2 import Int32Value, StringValue
from jh2.settings import SettingCodes

from benchmarks.peers.grpc_wire import DATA, HEADERS, PREFACE, SETTINGS, WINDOW_UPDATE, frame
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.exchanges import MESSAGE_BYTES_MAX
from cluster.gateway.etcd.http2_state import WINDOW_BYTES
from cluster.gateway.etcd.json_mapping import to_json
from cluster.gateway.etcd.value_count import REQUEST_VALUES_MAX
from tests.cluster.gateway.etcd.grpc_client import GrpcClient, framed
from tests.cluster.gateway.etcd.tls_port import watch
from tests.harness.etcd.ports import HOST, TIMEOUT_S, LivePort

GET = pb.RangeRequest(key=b"absent")
PUT = framed(pb.PutRequest(key=b"incomplete", value=b"value"))
TOO_MANY = 3, "etcdserver: too many operations in txn request"


@pytest.mark.parametrize(
    ("body", "code"),
    [(b"", 13), (PUT[:-1], 13), (PUT + PUT, 13), (framed(b"\xff"), 13), (b"\1" + PUT[1:], 13)],
)
def test_invalid_message_fails_only_its_call(
    port: LivePort, grpc: GrpcClient, body: bytes, code: int
) -> None:
    """A missing, truncated, repeated, undecodable or compressed message changes nothing."""
    stream = grpc.open("KV/Put")
    grpc.send(stream, body, is_last=True)
    assert grpc.status(stream)[0] == code
    assert grpc.call("KV/Range", pb.RangeRequest(key=b"incomplete")).count == 0


def test_refused_uploads_return_their_window(grpc: GrpcClient) -> None:
    """Data that no handler reads must not use up the connection's window."""
    size = MESSAGE_BYTES_MAX + 1
    text = f"grpc: received message larger than max ({size} vs. {MESSAGE_BYTES_MAX})"
    assert grpc.error("KV/Put", bytes(size)) == (8, text)
    assert grpc.error("Auth/Authenticate", bytes(20_000)) == (3, "etcdserver: request is too large")
    for _ in range(6):
        assert grpc.error("KV/Unknown", bytes(WINDOW_BYTES))[0] == 12
    assert grpc.call("KV/Range", GET).count == 0


@pytest.mark.slow
def test_cancelled_calls_leave_the_connection_usable(grpc: GrpcClient) -> None:
    """A contended lock cancels one stream for each acquisition."""
    for _ in range(500):
        stream = grpc.open("KV/Put")
        grpc.send(stream, PUT)
        grpc.h2.reset_stream(stream, 8)
    assert grpc.call("KV/Range", pb.RangeRequest(key=b"incomplete")).count == 0


def test_small_responses_obey_the_clients_settings(grpc: GrpcClient) -> None:
    """They bypass jh2's encoder, but not the window or the size of the HPACK table."""
    grpc.call("KV/Put", pb.PutRequest(key=b"small", value=bytes(10_000)))
    for setting in (
        {},
        {SettingCodes.HEADER_TABLE_SIZE: 0},
        {SettingCodes.INITIAL_WINDOW_SIZE: 4_000},
    ):
        grpc.h2.update_settings(setting)
        for _ in range(10):
            assert grpc.call("KV/Range", pb.RangeRequest(key=b"small")).count == 1
        assert grpc.error("KV/Unknown", b"")[0] == 12


def test_client_that_does_not_read_delays_nobody_else(port: LivePort, grpc: GrpcClient) -> None:
    """Its responses wait for its window, and are complete once it reads."""
    grpc.call("KV/Put", pb.PutRequest(key=b"unread", value=bytes(200_000)))
    with GrpcClient(port.etcd.port) as slow:
        streams = [slow.open("KV/Range") for _ in range(5)]
        for stream in streams:
            slow.send(stream, framed(pb.RangeRequest(key=b"unread")), is_last=True)
        assert grpc.call("KV/Range", GET).count == 0
        for stream in streams:
            assert len(slow.receive(stream, pb.RangeResponse).kvs[0].value) == 200_000


@pytest.mark.parametrize(
    "frames",
    [
        frame(HEADERS, 4, 1, b"\xff" * 20),
        frame(HEADERS, 4, 1, b"\x80"),
        frame(DATA, 0, 0, b"x"),
        frame(WINDOW_UPDATE, 0, 0, b"\x7f\xff\xff\xff"),
        frame(HEADERS, 0, 1, b"") + frame(9, 0, 1, b"") * 100,
        b"\xff\xff\xff\0\0\0\0\0\1" + bytes(3 * WINDOW_BYTES),
    ],
    ids=["index", "zero index", "no stream", "window", "continuations", "huge frame"],
)
def test_protocol_violation_closes_the_connection(port: LivePort, frames: bytes) -> None:
    """The process keeps serving other clients."""
    with socket.create_connection((HOST, port.etcd.port), TIMEOUT_S) as sock:  # noqa: SIM117
        with suppress(ConnectionError):
            sock.sendall(PREFACE[:2])
            sock.sendall(PREFACE[2:] + frame(SETTINGS, 0, 0, b"") + frames)
            while sock.recv(1 << 16):
                pass
    assert port.etcd.is_healthy()


def test_only_compressed_messages_are_unimplemented(grpc: GrpcClient) -> None:
    """A client that names an encoding may still send messages without it."""
    gzip = {"grpc-encoding": "gzip"}
    assert grpc.call("KV/Range", GET, **gzip).count == 0
    stream = grpc.open("KV/Put", **gzip)
    grpc.send(stream, b"\1" + PUT[1:], is_last=True)
    assert grpc.status(stream)[0] == 12


def test_deadline_ends_a_call(grpc: GrpcClient) -> None:
    """The client need not cancel. A write whose deadline is over does not start."""
    exceeded = 4, "context deadline exceeded"
    for method in ("KV/Put", "Watch/Watch", "Lease/LeaseKeepAlive"):
        assert grpc.status(grpc.open(method, **{"grpc-timeout": "50m"})) == exceeded
    late = pb.PutRequest(key=b"late")
    assert grpc.error("KV/Put", late, **{"grpc-timeout": "1n"}) == exceeded
    assert grpc.error("KV/Put", late, **{"grpc-timeout": "soon"})[0] == 13
    assert grpc.call("KV/Range", pb.RangeRequest(key=b"late"), **{"grpc-timeout": "1H"}).count == 0


def test_an_earlier_deadline_overtakes_a_later_one(grpc: GrpcClient) -> None:
    """All calls share one timer."""
    _, *streams = [grpc.open("KV/Put", **{"grpc-timeout": each}) for each in ("1H", "60m", "20m")]
    assert [grpc.status(stream)[0] for stream in streams] == [4, 4]


def test_concurrent_reads_get_their_own_keys(grpc: GrpcClient) -> None:
    """They share requests to the node, whose responses end early after a large value."""
    values = {b"shared/a": [b"1"], b"shared/absent": [], b"shared/large": [bytes(300_000)]}
    for key in (b"shared/a", b"shared/large"):
        grpc.call("KV/Put", pb.PutRequest(key=key, value=values[key][0]))
    keys = [*values] * 2 + [b"shared/a", b"shared/absent"] * 40
    for key, stream in zip(keys, grpc.read_together(keys), strict=True):
        response = grpc.receive(stream, pb.RangeResponse)
        assert [each.value for each in response.kvs] == values[key]
        assert response.count == len(values[key])


@pytest.mark.slow
def test_padding_does_not_use_up_the_windows(grpc: GrpcClient) -> None:
    """Neither the stream's nor the connection's."""
    stream = watch(grpc)
    for _ in range(2 * WINDOW_BYTES // 256):
        while grpc.h2.local_flow_control_window(stream) < 256:
            grpc.read()
        grpc.h2.send_data(stream, b"", pad_length=255)
    grpc.send(stream, framed(pb.WatchRequest(cancel_request={})))
    assert grpc.receive(stream, pb.WatchResponse).canceled


@pytest.mark.parametrize(("service", "check", "status"), [("", 0, 1), ("other", 5, 3)])
def test_health_service(grpc: GrpcClient, service: str, check: int, status: int) -> None:
    """As in etcd, only the empty name is known, and a watch of another one is no error."""
    request = StringValue(value=service)
    assert grpc.error("/grpc.health.v1.Health/Check", request)[0] == check
    stream = grpc.open("/grpc.health.v1.Health/Watch")
    grpc.send(stream, framed(request), is_last=True)
    assert grpc.receive(stream, Int32Value).value == status


def curl(port: LivePort, path: str, *options: str) -> tuple[int, str]:
    if shutil.which("curl") is None and not os.environ.get("CI"):
        pytest.skip("curl is not installed")
    command = ["curl", "-sS", "--http2-prior-knowledge", "--noproxy", "*", "-w", "%{http_code}"]
    command += [*options, f"http://{HOST}:{port.etcd.port}{path}"]
    output = subprocess.check_output(command, text=True, timeout=TIMEOUT_S)
    return int(output[-3:]), output[:-3]


@pytest.mark.parametrize(
    ("path", "options", "status", "text"),
    [
        ("/version", (), 200, '"etcdserver"'),
        ("/version", ("--head",), 200, "content-length"),
        ("/health?serializable=true", (), 200, '"health":"true"'),
        ("/absent", (), 404, "not found"),
        ("/v3/kv/put", ("--include",), 405, "allow: POST"),
        ("/v3/kv/put", ("-d", "{}"), 400, "key is not provided"),
        ("/v3/lease/keepalive", ("-d", '{"ID":7}'), 200, '{"result":'),
        ("/etcdserverpb.KV/Put", ("-H", "content-type: application/grpc"), 405, "Not Allowed"),
        ("/etcdserverpb.KV/Put", ("-H", "content-type: application/grpc-web", "-d", ""), 415, ""),
    ],
)
def test_curl_gets_the_pages_of_http1(
    port: LivePort, path: str, options: tuple[str, ...], status: int, text: str
) -> None:
    """Only a gRPC call gets the status 200 with its error in the trailers."""
    found, body = curl(port, path, *options)
    assert found == status
    assert text in body


@pytest.mark.slow
def test_curl_uploads_beyond_the_window(port: LivePort, grpc: GrpcClient, tmp_path: Path) -> None:
    """It gets the response even if that does not depend on the body."""
    (body := tmp_path / "body").write_text(
        json.dumps({"key": "Y3VybA==", "value": "A" * 1_600_000})
    )
    assert curl(port, "/absent", "-d", f"@{body}")[0] == 404
    assert curl(port, "/v3/kv/put", "-d", f"@{body}")[0] == 200
    assert grpc.call("KV/Range", pb.RangeRequest(key=b"curl")).kvs[0].value == bytes(1_200_000)
    assert "A" * 1_600_000 in curl(port, "/v3/kv/range", "-d", '{"key":"Y3VybA=="}')[1]


@pytest.mark.parametrize("item", ["{}", "[]", '"ab"', '{"request_txn":{}}'])
@pytest.mark.parametrize("field", ["compare", "unknown"])
def test_json_with_too_many_values_is_not_decoded(port: LivePort, field: str, item: str) -> None:
    """The body is cut short, which decoding would have reported."""
    body = f'{{"{field}":[' + f"{item}," * REQUEST_VALUES_MAX
    status, error = port.etcd.exchange("POST", "/v3/kv/txn", body)
    assert (status, error["message"]) == (400, TOO_MANY[1])


def test_protobuf_with_too_many_values_is_not_decoded(grpc: GrpcClient) -> None:
    """Fields count at every level, even those that replace each other."""

    def field(number: int, data: bytes) -> bytes:
        return bytes([number << 3 | 2]) + pb.PutRequest(key=data).SerializeToString()[1:]

    many = b"\x0a\x00\x12\x00" * REQUEST_VALUES_MAX + b"\xff"
    for request in (many, field(2, many), field(2, field(4, many))):
        assert grpc.error("KV/Txn", request) == TOO_MANY
    assert grpc.error("KV/Put", many) == (3, "etcdserver: request is too large")
    assert grpc.error("KV/Txn", b"\xff" + many)[0] == 13


@pytest.mark.slow
def test_largest_transaction_is_below_the_limit_on_values(port: LivePort, grpc: GrpcClient) -> None:
    """It has 1,000 parts, and sets every field in both encodings."""
    numbers = ("limit", "min_mod_revision", "max_mod_revision", "min_create_revision")
    read = {
        "key": b"x" * 99, "range_end": b"y", "revision": -1, "sort_order": 1, "sort_target": 1,
        "serializable": True, "keys_only": True, "count_only": True, "max_create_revision": 1,
        **dict.fromkeys(numbers, 1),
    }  # fmt: skip
    request = pb.TxnRequest(
        success=[{"request_txn": {"success": [{"request_range": read}] * 99}}] * 10
    )
    assert grpc.call("KV/Txn", request).succeeded
    assert port.etcd("kv/txn", **to_json(request))["succeeded"]
