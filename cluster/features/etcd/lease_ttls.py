"""Serve `etcd.leases`. The result of `lease.renew` has no TTLs, but etcd's clients need them."""

from cluster.core.server.context import ReadContext
from cluster.features.etcd.watches import bounds_of
from cluster.features.leases import table
from tremula.errors import LimitExceeded
from tremula.limits.keys import LEASE_RENEW_IDS_MAX


def read(context: ReadContext, ids: list[int]) -> tuple[int, list[int]]:
    if len(ids) > LEASE_RENEW_IDS_MAX:
        raise LimitExceeded("lease_renew_ids", len(ids), LEASE_RENEW_IDS_MAX)
    machine = context.machine
    found = (table.find(machine.connection, each, machine.elapsed_ms) for each in ids)
    return bounds_of(machine).head, [0 if lease is None else lease.ttl_ms for lease in found]
