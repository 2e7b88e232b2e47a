"""Types of the requests for leases."""

from typing import Annotated, NamedTuple, TypedDict

from tremula.requests.types.base import Count, Doc, LeaseId, More

LeaseTtl = Annotated[Count, Doc("How long the lease lasts without a renewal; at least 500.")]


class LeaseSummary(TypedDict):
    """A lease."""

    id: LeaseId
    ttl_ms: int
    remaining_ms: Annotated[int, Doc("The time until it expires, unless it is renewed.")]
    owner: Annotated[str | None, Doc("The principal that requested it.")]
    key_count: int


class LeaseDetails(LeaseSummary):
    """A lease with its keys."""

    keys: Annotated[list[str], Doc("The attached keys that the caller may read, in order.")]


class LeasePage(NamedTuple):
    """A page of leases, in the order of their ids."""

    leases: list[LeaseSummary]
    more: More
