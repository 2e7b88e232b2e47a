"""Types of the requests for the Watch and Lease services of etcd's API."""

from typing import Annotated, Literal, NamedTuple

from cluster.requests.types.base import Count, Doc

StreamId = Annotated[Count, Doc("The id of the request `etcd.watches`.")]
WatchOptions = list[Literal["prev_kv", "no_put", "no_delete", "resumed"]]


class LeaseTtls(NamedTuple):
    """The TTLs with which leases were granted."""

    revision: Annotated[int, Doc("The revision of the newest change of a key.")]
    ttls_ms: Annotated[list[int], Doc("One for each id; 0 if the lease is gone.")]
