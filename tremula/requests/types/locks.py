"""Types of the requests for locks.

Each contender, which is a holder or a waiter, has a key below the lock's name. The key is attached
to the contender's lease, and is deleted with it. Contenders get the lock in the order of their
tokens.
"""

from typing import Annotated, Literal, NamedTuple, TypedDict

from tremula.requests.types.base import Count, Doc, LeaseId, closed

LockKey = Annotated[str, Doc("The lock's name, a slash, and the id of the lease in hex.")]
NewLeaseTtl = Annotated[
    Count, Doc("Grant the lease with this TTL. Without it the lease must exist.")
]
Revoke = Annotated[bool, Doc("Also revoke the lease, if it is the caller's and has no other keys.")]
AfterToken = Annotated[Count, Doc("Return only contenders with a greater token.")]
KnownState = Annotated[Literal["waiting", "held"], Doc("The state that the caller knows.")]
NewState = Literal["held", "gone"]
Token = Annotated[int, Doc("The fencing token: the revision at which the key was created.")]
Kind = Literal["lock", "semaphore", "election"]
KindOfKey = Annotated[Kind | None, Doc("Null for a key that was written with a plain put.")]
HoldersMax = Annotated[Count, Doc("How many may hold it at once.")]


@closed
class LockOptions(TypedDict, total=False):
    """The options of `lock.acquire`."""

    kind: Annotated[Kind, Doc("The kind that events report. Default: `lock`.")]
    limit: Annotated[Count, Doc("How many may hold a semaphore at once. Default: 1.")]
    wait: Annotated[bool, Doc("If false, reject the request instead of joining the queue.")]


class LockAcquired(NamedTuple):
    """A new holder or waiter."""

    token: Token
    is_holder: bool


class LockReleased(NamedTuple):
    """The outcome of a release."""

    was_holder: Annotated[bool, Doc("False if it was waiting, or had lost the lock.")]
    is_revoked: Annotated[bool, Doc("Whether the lease is gone, or unknown to the caller.")]


class LockContender(NamedTuple):
    """A holder or a waiter."""

    key: str
    token: Token
    lease: LeaseId
    is_holder: bool
    kind: KindOfKey
    limit: HoldersMax
    actor: str | None
    value: Annotated[bytes | None, Doc("Null if it is larger than a lock's value may be.")]


class LockPage(NamedTuple):
    """A page of holders and waiters."""

    contenders: list[LockContender]
    after: Annotated[int | None, Doc("The `after` of the next page, or null after the last.")]
    revision: Annotated[int, Doc("A subscription from the next revision sees all later changes.")]


class LockSummary(NamedTuple):
    """A lock with the number of its holders and waiters."""

    name: str
    kind: KindOfKey
    limit: HoldersMax
    holders: int
    waiters: int
