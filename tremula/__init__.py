"""The public API of Tremula, for programs, scripts and hooks.

    from tremula import hook, open_client, publish, put

This import works even next to a file or folder of yours named `hooks` or `cluster`, like two of our
packages. For testing hooks, see `tremula.testing`.
"""

from typing import TYPE_CHECKING

from tremula.lazy_imports import guard_forks as _guard_forks
from tremula.shadowing import find

if TYPE_CHECKING:
    from tremula import effects, errors
    from tremula.client import ClientOptions, Entry, Event, TrioClient, TrioLease, open_trio_client
    from tremula.client.api.jobs import TrioJobHandle
    from tremula.client.api.jobs.handle import TrioJob
    from tremula.client.api.locks.held_lock import TrioHeldLock
    from tremula.client.asyncio import (
        AsyncioClient,
        AsyncioJob,
        AsyncioJobHandle,
        open_asyncio_client,
    )
    from tremula.client.blocking import BlockingClient as Client
    from tremula.client.blocking import BlockingJob as Job
    from tremula.client.blocking import BlockingJobHandle as JobHandle
    from tremula.client.blocking import BlockingLease as Lease
    from tremula.client.blocking import open_client
    from tremula.client.facades.asyncio_coordination import AsyncioHeldLock, AsyncioLease
    from tremula.client.facades.locks import BlockingHeldLock as HeldLock
    from tremula.effects import (
        Effect,
        cancel_timer,
        compare,
        delete,
        increment,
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
    from tremula.events.calls import CallExpired, CallFailed
    from tremula.jobs.periodic import Schedule
    from tremula.jobs.updates import Transcript, Update
    from tremula.net.identity import CertificateError
    from tremula.net.tls import client_context
    from tremula.records.indexes import Index, Record, UniqueViolation
    from tremula.records.tuples import Subspace, pack, unpack
    from tremula.runtime.api.async_store import AsyncStore
    from tremula.runtime.api.change import Change
    from tremula.runtime.api.context import HookContext
    from tremula.runtime.api.decorators import hook, job, on_shutdown, on_startup
    from tremula.runtime.api.exceptions import Decline, GiveUp, Retry, Snooze, Stopped, Veto
    from tremula.runtime.api.hook_group import HookGroup
    from tremula.runtime.api.store import Store
    from tremula.runtime.calls.async_contexts import AsyncHookContext, AsyncJobContext
    from tremula.runtime.calls.context import JobContext
    from tremula.runtime.calls.middleware import hook_middleware, job_middleware
    from tremula.runtime.calls.sending import send
    from tremula.values.hazards import HazardError
    from tremula.version import VERSION as __version__
    from tremula.workflows.blocking_run import BlockingRun
    from tremula.workflows.decorator import workflow
    from tremula.workflows.run import Run
    from tremula.workflows.starting import signal_workflow, start_workflow
    from tremula.workflows.types import (
        Message,
        On,
        RunCancelled,
        StepFailed,
        WithEffects,
        Workflow,
        current_step,
    )

__all__ = [
    "ActionFault",
    "AsyncHookContext",
    "AsyncJobContext",
    "AsyncStore",
    "AsyncioClient",
    "AsyncioHeldLock",
    "AsyncioJob",
    "AsyncioJobHandle",
    "AsyncioLease",
    "BlockingRun",
    "CallExpired",
    "CallFailed",
    "CertificateError",
    "Change",
    "Client",
    "ClientOptions",
    "Closed",
    "Compacted",
    "ConnectionLost",
    "Decline",
    "DefiniteError",
    "DiskFull",
    "Effect",
    "Entry",
    "Event",
    "Fenced",
    "Forbidden",
    "GiveUp",
    "HazardError",
    "HeldLock",
    "HistoryChanged",
    "HookContext",
    "HookGroup",
    "Index",
    "Job",
    "JobContext",
    "JobFailed",
    "JobHandle",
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
    "Retry",
    "RetryRefused",
    "Run",
    "RunCancelled",
    "Schedule",
    "Snooze",
    "StepFailed",
    "Stopped",
    "Stopping",
    "Store",
    "Subspace",
    "Timeout",
    "Transcript",
    "TremulaError",
    "TrioClient",
    "TrioHeldLock",
    "TrioJob",
    "TrioJobHandle",
    "TrioLease",
    "Unauthorized",
    "UniqueViolation",
    "UnknownRequest",
    "Unreachable",
    "Update",
    "VersionMismatch",
    "Veto",
    "Vetoed",
    "WithEffects",
    "Workflow",
    "__version__",
    "cancel_timer",
    "client_context",
    "compare",
    "current_step",
    "delete",
    "effects",
    "errors",
    "hook",
    "hook_middleware",
    "increment",
    "job",
    "job_middleware",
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
    "send",
    "signal_workflow",
    "start_workflow",
    "submit",
    "txn",
    "unpack",
    "workflow",
]
_NAMES_BY_MODULE = {
    "tremula.errors": " ".join(__all__),  # unless listed below
    "tremula.client": "ClientOptions Entry Event TrioClient TrioLease open_trio_client",
    "tremula.client.api.jobs": "TrioJobHandle",
    "tremula.client.api.jobs.handle": "TrioJob",
    "tremula.client.api.locks.held_lock": "TrioHeldLock",
    "tremula.client.asyncio": "AsyncioClient AsyncioJob AsyncioJobHandle open_asyncio_client",
    "tremula.client.facades.asyncio_coordination": "AsyncioHeldLock AsyncioLease",
    "tremula.client.blocking": "open_client",
    "tremula.records.indexes": "Index Record UniqueViolation",
    "tremula.records.tuples": "Subspace pack unpack",
    "tremula.effects": (
        "Effect cancel_timer compare delete increment publish publish_later put respond submit txn"
    ),
    "tremula.runtime.api.change": "Change",
    "tremula.runtime.api.context": "HookContext",
    "tremula.runtime.api.hook_group": "HookGroup",
    "tremula.runtime.api.store": "Store",
    "tremula.runtime.api.decorators": "hook job on_shutdown on_startup",
    "tremula.runtime.api.exceptions": "Decline GiveUp Retry Snooze Stopped Veto",
    "tremula.values.hazards": "HazardError",
    "tremula.events.calls": "CallExpired CallFailed",
    "tremula.jobs.periodic": "Schedule",
    "tremula.jobs.updates": "Transcript Update",
    "tremula.net.identity": "CertificateError",
    "tremula.net.tls": "client_context",
    "tremula.runtime.api.async_store": "AsyncStore",
    "tremula.runtime.calls.async_contexts": "AsyncHookContext AsyncJobContext",
    "tremula.runtime.calls.context": "JobContext",
    "tremula.runtime.calls.middleware": "hook_middleware job_middleware",
    "tremula.runtime.calls.sending": "send",
    "tremula.workflows.decorator": "workflow",
    "tremula.workflows.blocking_run": "BlockingRun",
    "tremula.workflows.run": "Run",
    "tremula.workflows.starting": "signal_workflow start_workflow",
    "tremula.workflows.types": (
        "Message On RunCancelled StepFailed WithEffects Workflow current_step"
    ),
}
_ALIASES = {
    "Client": "tremula.client.blocking:BlockingClient",
    "HeldLock": "tremula.client.facades.locks:BlockingHeldLock",
    "Job": "tremula.client.blocking:BlockingJob",
    "JobHandle": "tremula.client.blocking:BlockingJobHandle",
    "Lease": "tremula.client.blocking:BlockingLease",
    "__version__": "tremula.version:VERSION",
    "effects": "tremula.effects:",
    "errors": "tremula.errors:",
}
_HOMES = {
    name: f"{module}:{name}" for module, names in _NAMES_BY_MODULE.items() for name in names.split()
} | _ALIASES


def __dir__() -> list[str]:
    return __all__


def _load(name: str) -> object:
    """Import a name on first use, so that importing `put` does not load the client."""
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    found = globals()[name] = find(_HOMES[name])
    return found


_guard_forks()

if not TYPE_CHECKING:
    __getattr__ = _load  # hidden from type checkers, which would accept any name
