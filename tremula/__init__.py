"""The public API of Tremula, for programs, scripts and hooks.

    from tremula import hook, open_client, publish, put

This import works even next to a file or folder of yours named `hooks` or `cluster`, like two of our
packages. For testing hooks, see `tremula.testing`.
"""

from typing import TYPE_CHECKING

from tremula.shadowing import find

if TYPE_CHECKING:
    from cluster import errors
    from cluster.client import Client as TrioClient
    from cluster.client import ClientOptions, Entry, Event
    from cluster.client import open_client as open_trio_client
    from cluster.client.asyncio import AsyncioClient, AsyncioJob
    from cluster.client.asyncio import open_client as open_asyncio_client
    from cluster.client.asyncio_coordination import AsyncioHeldLock, AsyncioLease
    from cluster.client.blocking import BlockingClient as Client
    from cluster.client.blocking import BlockingJob as Job
    from cluster.client.blocking import BlockingLease as Lease
    from cluster.client.blocking import open_client
    from cluster.client.indexes import Index, Record, UniqueViolation
    from cluster.client.jobs.handle import Job as TrioJob
    from cluster.client.leases.lease import Lease as TrioLease
    from cluster.client.locks.facade import BlockingHeldLock as HeldLock
    from cluster.client.locks.held_lock import HeldLock as TrioHeldLock
    from cluster.client.tuples import Subspace, pack, unpack
    from cluster.errors import (
        ActionFault,
        Closed,
        Compacted,
        ConnectionLost,
        DefiniteError,
        DiskFull,
        Fenced,
        Forbidden,
        HistoryChanged,
        JobFailed,
        LeaderChanged,
        LeaseLost,
        LimitExceeded,
        LockLost,
        LockTimeout,
        Malformed,
        NodeFault,
        NoLeader,
        NoMajority,
        NotLeader,
        OtherDefinite,
        OtherUnknown,
        OutcomeUnknown,
        Overloaded,
        PartlyApplied,
        QuotaExceeded,
        Rejected,
        RetryRefused,
        Stopping,
        Timeout,
        TremulaError,
        Unauthorized,
        UnknownRequest,
        Unreachable,
        VersionMismatch,
        Vetoed,
    )
    from cluster.security.identity import CertificateError
    from cluster.security.tls import client_context
    from cluster.version import VERSION as __version__
    from hooks import effects
    from hooks.effects import (
        Effect,
        compare,
        delete,
        publish,
        publish_later,
        put,
        respond,
        submit,
        txn,
    )
    from hooks.registry import GiveUp, HookContext, Snooze, Veto, hook, job

__all__ = [
    "ActionFault",
    "AsyncioClient",
    "AsyncioHeldLock",
    "AsyncioJob",
    "AsyncioLease",
    "CertificateError",
    "Client",
    "ClientOptions",
    "Closed",
    "Compacted",
    "ConnectionLost",
    "DefiniteError",
    "DiskFull",
    "Effect",
    "Entry",
    "Event",
    "Fenced",
    "Forbidden",
    "GiveUp",
    "HeldLock",
    "HistoryChanged",
    "HookContext",
    "Index",
    "Job",
    "JobFailed",
    "LeaderChanged",
    "Lease",
    "LeaseLost",
    "LimitExceeded",
    "LockLost",
    "LockTimeout",
    "Malformed",
    "NoLeader",
    "NoMajority",
    "NodeFault",
    "NotLeader",
    "OtherDefinite",
    "OtherUnknown",
    "OutcomeUnknown",
    "Overloaded",
    "PartlyApplied",
    "QuotaExceeded",
    "Record",
    "Rejected",
    "RetryRefused",
    "Snooze",
    "Stopping",
    "Subspace",
    "Timeout",
    "TremulaError",
    "TrioClient",
    "TrioHeldLock",
    "TrioJob",
    "TrioLease",
    "Unauthorized",
    "UniqueViolation",
    "UnknownRequest",
    "Unreachable",
    "VersionMismatch",
    "Veto",
    "Vetoed",
    "__version__",
    "client_context",
    "compare",
    "delete",
    "effects",
    "errors",
    "hook",
    "job",
    "open_asyncio_client",
    "open_client",
    "open_trio_client",
    "pack",
    "publish",
    "publish_later",
    "put",
    "respond",
    "submit",
    "txn",
    "unpack",
]
_HOMES = {name: f"cluster.errors:{name}" for name in __all__} | {  # errors, unless listed here
    "AsyncioClient": "cluster.client.asyncio:AsyncioClient",
    "AsyncioHeldLock": "cluster.client.asyncio_coordination:AsyncioHeldLock",
    "AsyncioJob": "cluster.client.asyncio:AsyncioJob",
    "AsyncioLease": "cluster.client.asyncio_coordination:AsyncioLease",
    "CertificateError": "cluster.security.identity:CertificateError",
    "Client": "cluster.client.blocking:BlockingClient",
    "ClientOptions": "cluster.client:ClientOptions",
    "Effect": "hooks.effects:Effect",
    "Entry": "cluster.client:Entry",
    "Event": "cluster.client:Event",
    "GiveUp": "hooks.registry:GiveUp",
    "HeldLock": "cluster.client.locks.facade:BlockingHeldLock",
    "HookContext": "hooks.registry:HookContext",
    "Index": "cluster.client.indexes:Index",
    "Job": "cluster.client.blocking:BlockingJob",
    "Lease": "cluster.client.blocking:BlockingLease",
    "Record": "cluster.client.indexes:Record",
    "Snooze": "hooks.registry:Snooze",
    "Subspace": "cluster.client.tuples:Subspace",
    "TrioClient": "cluster.client:Client",
    "UniqueViolation": "cluster.client.indexes:UniqueViolation",
    "Veto": "hooks.registry:Veto",
    "TrioHeldLock": "cluster.client.locks.held_lock:HeldLock",
    "TrioJob": "cluster.client.jobs.handle:Job",
    "TrioLease": "cluster.client.leases.lease:Lease",
    "__version__": "cluster.version:VERSION",
    "client_context": "cluster.security.tls:client_context",
    "compare": "hooks.effects:compare",
    "delete": "hooks.effects:delete",
    "effects": "hooks.effects:",
    "errors": "cluster.errors:",
    "hook": "hooks.registry:hook",
    "job": "hooks.registry:job",
    "open_asyncio_client": "cluster.client.asyncio:open_client",
    "open_client": "cluster.client.blocking:open_client",
    "open_trio_client": "cluster.client:open_client",
    "pack": "cluster.client.tuples:pack",
    "publish": "hooks.effects:publish",
    "publish_later": "hooks.effects:publish_later",
    "put": "hooks.effects:put",
    "respond": "hooks.effects:respond",
    "submit": "hooks.effects:submit",
    "txn": "hooks.effects:txn",
    "unpack": "cluster.client.tuples:unpack",
}


def __dir__() -> list[str]:
    return __all__


def _load(name: str) -> object:
    """Import a name on first use, so that importing `put` does not load the client."""
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    found = globals()[name] = find(_HOMES[name])
    return found


if not TYPE_CHECKING:
    __getattr__ = _load  # hidden from type checkers, which would accept any name
