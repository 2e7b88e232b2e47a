"""Alarms, hashes and the advice for unsupported methods, on one node."""

import pytest

from cluster.gateway.etcd import messages as pb
from tests.cluster.gateway.etcd.grpc_client import GrpcClient
from tests.harness.etcd.ports import LivePort
from tremula.errors import DiskFull

NO_SPACE = 8, "etcdserver: mvcc: database space exceeded"


def test_an_alarm_refuses_writes_of_both_apis_until_it_is_cleared(
    port: LivePort, grpc: GrpcClient
) -> None:
    """Deletes continue, and everything that reports the node's health shows it at once."""
    alarm = {"memberID": str(2**64 - 1), "alarm": "NOSPACE"}
    port.client.put("old", b"")
    for _ in range(2):
        assert port.etcd("maintenance/alarm", action="ACTIVATE", **alarm)["alarms"] == [alarm]
    assert grpc.error("KV/Put", pb.PutRequest(key=b"k")) == NO_SPACE
    assert grpc.error("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=60)) == NO_SPACE
    with pytest.raises(DiskFull, match="etcdctl alarm disarm"):
        port.client.put("k", b"")
    assert grpc.call("KV/DeleteRange", pb.DeleteRangeRequest(key=b"old")).deleted == 1
    assert port.etcd("maintenance/alarm")["alarms"] == [alarm]
    assert "alarms" not in port.etcd("maintenance/alarm", alarm="CORRUPT")
    assert port.etcd("maintenance/status")["errors"] == [f"memberID:{2**64 - 1} alarm:NOSPACE "]
    assert port.etcd.exchange("GET", "/health")[1]["reason"] == "ALARM NOSPACE"
    assert "alarm disarm" in str(port.client.request("doctor.node"))
    for cleared in [alarm], None:
        assert port.etcd("maintenance/alarm", action="DEACTIVATE", **alarm).get("alarms") == cleared
    assert port.etcd.is_healthy()
    assert port.client.put("k", b"")
    assert "cluster doctor" in port.etcd("maintenance/alarm", action=1, alarm="CORRUPT")["message"]


def test_a_hash_depends_only_on_the_keys_at_its_revision(port: LivePort) -> None:
    """Later changes and compactions leave it the same."""
    hashes: dict[int, int] = {}
    for key, value in ("a", b"1"), ("b", b"2"), ("a", b"3"), ("b", None):
        revision = port.client.put(key, value) if value else port.client.delete(key)
        hashes[revision] = port.etcd("maintenance/hash")["hash"]
    assert {type(each) for each in hashes.values()} == {int}
    assert len({*hashes.values()}) == len(hashes)
    first, floor, *_, last = hashes
    port.etcd("kv/compaction", revision=floor)
    for revision in [*hashes][1:]:
        found = port.etcd("maintenance/hashkv", revision=revision)
        assert (found["hash"], found["compact_revision"]) == (hashes[revision], str(floor))
    assert "compacted" in port.etcd("maintenance/hashkv", revision=first)["message"]
    assert "future" in port.etcd("maintenance/hashkv", revision=last + 100)["message"]


@pytest.mark.parametrize(
    ("method", "path", "command"),
    [
        ("Maintenance/Snapshot", "maintenance/snapshot", "cluster backup create"),
        ("Maintenance/Downgrade", "maintenance/downgrade", "cluster upgrade"),
        ("Cluster/MemberAdd", "cluster/member/add", "cluster member add"),
        ("Cluster/MemberRemove", "cluster/member/remove", "cluster member remove"),
        ("Cluster/MemberUpdate", "cluster/member/update", "cluster member replace"),
        ("Cluster/MemberPromote", "cluster/member/promote", "cluster member promote"),
        ("Auth/AuthEnable", "auth/enable", "cluster token"),
        ("Auth/UserGrantRole", "auth/user/grant", "cluster token"),
        ("Auth/RoleAdd", "auth/role/add", "cluster role"),
        ("Lock/Lock", "lock/lock", "cluster lock"),
        ("Election/Campaign", "election/campaign", "cluster elect"),
    ],
)
def test_an_unsupported_method_names_the_command_to_run(
    port: LivePort, grpc: GrpcClient, method: str, path: str, command: str
) -> None:
    """In JSON it has an error status, so that `curl --fail` saves no file."""
    code, text = grpc.error(method, b"")
    status, body = port.etcd.exchange("POST", f"/v3/{path}", "{}")
    assert (code, status) == (12, 501)
    assert command in text
    assert command in body["message"]


@pytest.mark.slow
def test_a_transaction_that_only_reads_may_be_long(port: LivePort, grpc: GrpcClient) -> None:
    """It gets the result of a Range. With a write it is refused, and changes nothing."""
    names = [f"long/{number:05}" for number in range(8_000)]
    for first in range(0, len(names), 1_000):
        port.client.request("batch", [[["put", name, b""] for name in names[first:][:1_000]]])
    span = {"key": b"long/", "range_end": b"long0", "sort_target": "MOD", "sort_order": "DESCEND"}
    read, missing = {"request_range": span}, {"key": b"long/00000", "target": "VERSION"}
    response = grpc.call("KV/Txn", pb.TxnRequest(compare=[missing], failure=[read]))
    found = response.responses[0].response_range
    assert (response.succeeded, found.count) == (False, len(names))
    assert [each.key.decode() for each in found.kvs] == names[::-1]
    assert found.header.revision == response.header.revision
    write = {"request_put": {"key": b"written"}}
    assert "too many keys" in grpc.error("KV/Txn", pb.TxnRequest(success=[write, read]))[1]
    assert port.client.get("written") is None
