"""etcd's Lease service on the native leases."""

from base64 import b64encode
from contextlib import closing

import pytest

from cluster.gateway.etcd import messages as pb
from tests.cluster.gateway.etcd.streams import GrpcStream
from tests.harness.etcd.ports import LivePort
from tremula.values.units import as_duration


def test_both_apis_see_the_same_lease(port: LivePort) -> None:
    """The response to a revocation has the revision that deleted the keys."""
    granted = port.etcd("lease/grant", TTL=600)
    lease_id = int(granted["ID"])
    revision = port.client.put("leased", b"", lease=lease_id)
    found = port.etcd("kv/lease/timetolive", ID=lease_id, keys=True)
    assert 0 < int(found["TTL"]) <= 600
    assert (found["grantedTTL"], found["keys"]) == ("600", [b64encode(b"leased").decode()])
    assert {"ID": granted["ID"]} in port.etcd("lease/leases")["leases"]
    revoked_at = port.etcd("lease/revoke", ID=lease_id)["header"]["revision"]
    # The node's own events may take revisions in between, so find the one of the deletion.
    key = b64encode(b"leased").decode()
    before, after = (port.etcd("kv/range", key=key, revision=int(revoked_at) + n) for n in (-1, 0))
    assert (before["kvs"][0]["mod_revision"], after.get("kvs")) == (str(revision), None)
    assert port.etcd("maintenance/status")["header"]["revision"] == revoked_at
    assert port.client.get("leased") is None
    assert port.etcd("lease/timetolive", ID=lease_id)["TTL"] == "-1"


@pytest.mark.parametrize(("given", "granted"), [(-1, 2), (0, 2), (9 * 10**9, 3_153_600_000)])
def test_a_ttl_is_moved_into_the_supported_range(port: LivePort, given: int, granted: int) -> None:
    """etcd's server also chooses the TTL."""
    lease = port.etcd("lease/grant", TTL=given)
    assert lease["TTL"] == str(granted)
    port.etcd("lease/revoke", ID=lease["ID"])  # or it would expire during another test


def test_errors_are_those_of_etcd(port: LivePort) -> None:
    """Clients compare the texts."""
    port.etcd("lease/grant", TTL=600, ID=77)
    for path, fields, code, text in [
        ("lease/grant", {"TTL": 5, "ID": 77}, 9, "lease already exists"),
        ("lease/grant", {"TTL": 9 * 10**9 + 1}, 11, "too large lease TTL"),
        *(("lease/revoke", {"ID": each}, 5, "requested lease not found") for each in (78, 0, -1)),
    ]:
        error = port.etcd(path, **fields)
        assert (error["code"], error["message"]) == (code, f"etcdserver: {text}")
    assert port.etcd("lease/grant", TTL=5, ID=-1)["code"] == 3


def test_renewals_get_their_responses_in_order(port: LivePort) -> None:
    """A lease that is gone has the TTL 0, and does not end the stream."""
    ttls = {port.client.leases.grant(ttl=as_duration(ttl * 1000 + 500)): ttl for ttl in (600, 700)}
    ids = [*ttls, 404, 0, -1] * 300
    method = "Lease/LeaseKeepAlive"
    with closing(GrpcStream(port.etcd.port, method, pb.LeaseKeepAliveResponse)) as call:
        for each in ids:
            call.send(pb.LeaseKeepAliveRequest(ID=each))
        responses = [call.receive() for _ in ids]
    assert [(each.ID, each.TTL) for each in responses] == [(i, ttls.get(i, 0)) for i in ids]
    assert port.etcd("lease/keepalive", ID=ids[0])["result"]["TTL"] == "600"
