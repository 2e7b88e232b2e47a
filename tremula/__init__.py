"""The public API of Tremula, for programs, scripts and hooks.

    from tremula import hook, open_client, publish, put

This import works even next to a file or folder of yours named `hooks` or `cluster`, like two of our
packages. For testing hooks, see `tremula.testing`.
"""

from typing import TYPE_CHECKING

from tremula.shadowing import find

if TYPE_CHECKING:
    from tremula import effects, errors
    from tremula.client import Client as TrioClient
    from tremula.client import ClientOptions, Entry, Event
    from tremula.client import open_client as open_trio_client
    from tremula.client.asyncio import AsyncioClient, AsyncioJob
    from tremula.client.asyncio import open_client as open_asyncio_client
    from tremula.client.asyncio_coordination import AsyncioHeldLock, AsyncioLease
    from tremula.client.blocking import BlockingClient as Client
    from tremula.client.blocking import BlockingJob as Job
    from tremula.client.blocking import BlockingLease as Lease
    from tremula.client.blocking import open_client
    from tremula.client.indexes import Index, Record, UniqueViolation
    from tremula.client.jobs.handle import Job as TrioJob
    from tremula.client.leases.lease import Lease as TrioLease
    from tremula.client.locks.facade import BlockingHeldLock as HeldLock
    from tremula.client.locks.held_lock import HeldLock as TrioHeldLock
    from tremula.client.tuples import Subspace, pack, unpack
    from tremula.effects import (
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
    from tremula.errors import (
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
    from tremula.handlers.context import HookContext
    from tremula.handlers.decorators import hook, job, on_shutdown, on_startup
    from tremula.handlers.exceptions import GiveUp, Snooze, Veto
    from tremula.net.identity import CertificateError
    from tremula.net.tls import client_context
    from tremula.version import VERSION as __version__
    from tremula.workflows.decorator import workflow
    from tremula.workflows.run import BlockingRun, Run
    from tremula.workflows.starting import signal_workflow, start_workflow
    from tremula.workflows.types import (
        Message,
        On,
        RunCancelled,
        StepFailed,
        WithEffects,
        current_step,
    )

__all__ = [
    "ActionFault",
    "AsyncioClient",
    "AsyncioHeldLock",
    "AsyncioJob",
    "AsyncioLease",
    "BlockingRun",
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
    "Message",
    "NoLeader",
    "NoMajority",
    "NodeFault",
    "NotLeader",
    "On",
    "OtherDefinite",
    "OtherUnknown",
    "OutcomeUnknown",
    "Overloaded",
    "PartlyApplied",
    "QuotaExceeded",
    "Record",
    "Rejected",
    "RetryRefused",
    "Run",
    "RunCancelled",
    "Snooze",
    "StepFailed",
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
    "WithEffects",
    "__version__",
    "client_context",
    "compare",
    "current_step",
    "delete",
    "effects",
    "errors",
    "hook",
    "job",
    "on_shutdown",
    "on_startup",
    "open_asyncio_client",
    "open_client",
    "open_trio_client",
    "pack",
    "publish",
    "publish_later",
    "put",
    "respond",
    "signal_workflow",
    "start_workflow",
    "submit",
    "txn",
    "unpack",
    "workflow",
]
_HOMES = {name: f"tremula.errors:{name}" for name in __all__} | {  # errors, unless listed here
    "AsyncioClient": "tremula.client.asyncio:AsyncioClient",
    "AsyncioHeldLock": "tremula.client.asyncio_coordination:AsyncioHeldLock",
    "AsyncioJob": "tremula.client.asyncio:AsyncioJob",
    "AsyncioLease": "tremula.client.asyncio_coordination:AsyncioLease",
    "CertificateError": "tremula.net.identity:CertificateError",
    "Client": "tremula.client.blocking:BlockingClient",
    "ClientOptions": "tremula.client:ClientOptions",
    "Effect": "tremula.effects:Effect",
    "Entry": "tremula.client:Entry",
    "Event": "tremula.client:Event",
    "GiveUp": "tremula.handlers.exceptions:GiveUp",
    "HeldLock": "tremula.client.locks.facade:BlockingHeldLock",
    "HookContext": "tremula.handlers.context:HookContext",
    "Index": "tremula.client.indexes:Index",
    "Job": "tremula.client.blocking:BlockingJob",
    "Lease": "tremula.client.blocking:BlockingLease",
    "Record": "tremula.client.indexes:Record",
    "Snooze": "tremula.handlers.exceptions:Snooze",
    "Subspace": "tremula.client.tuples:Subspace",
    "TrioClient": "tremula.client:Client",
    "UniqueViolation": "tremula.client.indexes:UniqueViolation",
    "Veto": "tremula.handlers.exceptions:Veto",
    "TrioHeldLock": "tremula.client.locks.held_lock:HeldLock",
    "TrioJob": "tremula.client.jobs.handle:Job",
    "TrioLease": "tremula.client.leases.lease:Lease",
    "__version__": "tremula.version:VERSION",
    "client_context": "tremula.net.tls:client_context",
    "compare": "tremula.effects:compare",
    "delete": "tremula.effects:delete",
    "effects": "tremula.effects:",
    "errors": "tremula.errors:",
    "hook": "tremula.handlers.decorators:hook",
    "job": "tremula.handlers.decorators:job",
    "on_shutdown": "tremula.handlers.decorators:on_shutdown",
    "on_startup": "tremula.handlers.decorators:on_startup",
    "open_asyncio_client": "tremula.client.asyncio:open_client",
    "open_client": "tremula.client.blocking:open_client",
    "open_trio_client": "tremula.client:open_client",
    "pack": "tremula.client.tuples:pack",
    "publish": "tremula.effects:publish",
    "publish_later": "tremula.effects:publish_later",
    "put": "tremula.effects:put",
    "respond": "tremula.effects:respond",
    "submit": "tremula.effects:submit",
    "txn": "tremula.effects:txn",
    "unpack": "tremula.client.tuples:unpack",
    "BlockingRun": "tremula.workflows.run:BlockingRun",
    "Message": "tremula.workflows.types:Message",
    "On": "tremula.workflows.types:On",
    "Run": "tremula.workflows.run:Run",
    "RunCancelled": "tremula.workflows.types:RunCancelled",
    "StepFailed": "tremula.workflows.types:StepFailed",
    "WithEffects": "tremula.workflows.types:WithEffects",
    "current_step": "tremula.workflows.types:current_step",
    "signal_workflow": "tremula.workflows.starting:signal_workflow",
    "start_workflow": "tremula.workflows.starting:start_workflow",
    "workflow": "tremula.workflows.decorator:workflow",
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
