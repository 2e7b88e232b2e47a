"""All errors that a caller of the cluster can get, classified by what the caller may conclude.

`DefiniteError`: the request had no effect. `OutcomeUnknown`: it may have been applied. When in
doubt, an error is `OutcomeUnknown`. Each class has a stable `kind`, which is its key in `REGISTRY`
and its entry in docs/reference/errors.md. An exception carries fields and builds its message from
them. Branch on `code` and the fields, never on the message. This module must not depend on sockets
or trio.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from traceback import format_exception_only
from typing import Any, ClassVar, cast

from tremula.values.rejection import Rejection, split_hint
from tremula.values.units import format_size

DEFINITE = 0
UNKNOWN = 1
ERROR_TEXT_MAX = 8_192  # characters in a message or field that a node sends

# Rejection codes that are converted to errors of another kind.
VETOED = "vetoed"
VETO_REEVALUATE_CODES = ("veto_unjudged", "veto_outdated")
RIGHTS_CHANGED = "rights_changed"
REPLACED_BYTES = "replaced_bytes"  # a limit that a smaller batch would satisfy


class TremulaError(Exception):
    """The base class of all errors that Tremula's interfaces raise."""

    kind: ClassVar[str]  # the name of the error's class in the protocol
    _template: ClassVar[str]  # the message, unless the class overrides `message`

    @property
    def code(self) -> str:
        """The stable error code: the kind, or for `Rejected` the reason."""
        return self.kind

    def message(self) -> str:
        """Build a human-readable message from the fields."""
        return self._template.format_map(vars(self))

    def __str__(self) -> str:
        return self.message()

    def __reduce__(self) -> tuple[Any, ...]:
        """Support `copy` and process pools. The default would lose keyword arguments."""
        return type(self).__new__, (type(self), *self.args), vars(self)

    def to_wire(self) -> list[object]:
        """Encode as `[outcome, kind, message, fields]`.

        The outcome is usable even for an unknown kind.
        """
        outcome = UNKNOWN if isinstance(self, OutcomeUnknown) else DEFINITE
        values = {name: _shortened(getattr(self, name)) for name in field_names(type(self))}
        return [outcome, self.kind, _shortened(self.message()), values]


class DefiniteError(TremulaError):
    """The request had no effect, and will have none unless it is sent again."""


class OutcomeUnknown(TremulaError):
    """The request may have been applied, or may still be applied."""


@dataclass(eq=False)
class NotLeader(DefiniteError):
    """This node is not the leader. `leader` is the leader that it knows of."""

    kind = "not_leader"
    leader: str | None = None

    def message(self) -> str:
        return f"this node is not the leader (known leader: {self.leader or 'none'})"


@dataclass(eq=False)
class NoLeader(DefiniteError):
    """The node knows no leader, so the request was not started.

    If set, `reached` is the number of voters that the node can reach, including itself.
    """

    kind = "no_leader"
    reached: int | None = None
    voters: int | None = None

    def message(self) -> str:
        text = "the cluster has no leader at the moment"
        if self.reached is None or self.voters is None or self.reached * 2 > self.voters:
            return text
        return f"{text}: this node reaches {self.reached} of {self.voters} voters, no majority"


@dataclass(eq=False)
class NoMajority(DefiniteError):
    """The request was not sent, because an earlier one got no response from a majority."""

    kind = "no_majority"
    timeout_ms: int
    _template = "no majority of the cluster answered within {timeout_ms} ms; nothing was sent"


WRITE_QUEUE = "write queue"
"""The `queue` of Overloaded if a write would wait too long. Clients then send fewer at a time."""
CLIENT_BACKLOG = "requests in flight from this client"
"""The same if a call has waited too long in the client."""


@dataclass(eq=False)
class Overloaded(DefiniteError):
    """A bounded queue is full; the request was not started."""

    kind = "overloaded"
    queue: str
    maximum: int | None = None

    def message(self) -> str:
        if self.queue in (WRITE_QUEUE, CLIENT_BACKLOG):
            return (
                "requests arrive faster than the cluster serves them, and this one was not "
                "started: send fewer at a time, or use a longer timeout"
            )
        bound = "" if self.maximum is None else f" (bound {self.maximum})"
        return f"{self.queue} is full{bound}, try again later"


@dataclass(eq=False)
class DiskFull(DefiniteError):
    """So many nodes are low on disk space that only writes that free space are accepted."""

    kind = "disk_full"
    nodes: list[str]  # empty if only an operator's alarm says so

    def message(self) -> str:
        if not self.nodes:
            return "the alarm NOSPACE is set: writes are rejected until `etcdctl alarm disarm`"
        return (
            f"the disks of {', '.join(self.nodes)} are nearly full: writes are rejected until "
            "space is freed; reads, deletes and retention still work"
        )


@dataclass(eq=False)
class QuotaExceeded(DefiniteError):
    """The request does not fit in what is left of the caller's daily write quota."""

    kind = "quota_exceeded"
    principal: str
    quota_bytes: int
    used_bytes: int
    request_bytes: int
    reset_ms: int

    def to_rejection(self) -> Rejection:
        """Encode it as a result of the state machine. Sessions store this format."""
        pairs = (f"{name}={getattr(self, name)}" for name in field_names(QuotaExceeded))
        return Rejection(self.kind, " ".join(pairs))

    def message(self) -> str:
        quota, used, size = map(
            format_size, (self.quota_bytes, self.used_bytes, self.request_bytes)
        )
        reset = datetime.fromtimestamp(min(self.reset_ms // 1000, 1 << 37), UTC)
        return (
            f"{self.principal} has used {used} of its daily quota of {quota}, and this request "
            f"needs {size}; the quota resets at {reset:%Y-%m-%d %H:%M} UTC"
        )


@dataclass(eq=False)
class Rejected(DefiniteError):
    """The state machine rejected the operation. `reason` is a stable code."""

    kind = "rejected"
    reason: str  # a code of docs/reference/errors.md
    detail: str = ""  # an explanation for people

    @classmethod
    def of(cls, rejection: Rejection) -> DefiniteError:
        """Convert a rejection of the state machine to the matching error."""
        code, detail = rejection
        if code == VETOED:
            # The format is stored in sessions and dead letters. A rule's name has no colon.
            rule, _, reason = detail.partition(": ")
            return Vetoed(rule, reason)
        if code == QuotaExceeded.kind:
            principal, *numbers = (pair.partition("=")[2] for pair in detail.split(" "))
            return QuotaExceeded(principal, *map(int, numbers))
        if code in VETO_REEVALUATE_CODES:
            # This node has just learned of new rules, and will evaluate them on a retry.
            return Overloaded("requests that wait for new veto rules")
        if code == RIGHTS_CHANGED:
            # The node has caught up by now, and checks the repeated request against the new rights.
            return Overloaded("requests that wait for a change of access rights")
        return cls(code, detail)

    @property
    def code(self) -> str:
        return self.reason

    @property
    def suggestion(self) -> str | None:
        """The existing name that resembles an unknown one, if the node found one."""
        return split_hint(self.detail)[1]

    def message(self) -> str:
        return f"{self.reason}: {self.detail}" if self.detail else self.reason


@dataclass(eq=False)
class Vetoed(DefiniteError):
    """A veto rule rejected the request (docs/guides/veto.md).

    `is_temporary` means that its code gave no verdict, so a retry may succeed."""

    kind = "vetoed"
    rule: str
    reason: str
    is_temporary: bool = False
    _template = 'the veto rule "{rule}" refuses it: {reason}'


@dataclass(eq=False)
class LimitExceeded(DefiniteError):
    """A size or count exceeds its limit (docs/reference/limits.md)."""

    kind = "limit_exceeded"
    limit: str
    actual: int
    maximum: int | None = None

    def message(self) -> str:
        bound = "" if self.maximum is None else f", the limit is {self.maximum}"
        return f"{self.limit}: {self.actual}{bound}"


@dataclass(eq=False)
class Malformed(DefiniteError):
    """The bytes or arguments do not conform to the protocol."""

    kind = "malformed"
    detail: str
    _template = "malformed: {detail}"


@dataclass(eq=False)
class UnknownRequest(DefiniteError):
    """The node does not support a request with this name."""

    kind = "unknown_request"
    name: str
    nearest: str | None = None

    def message(self) -> str:
        hint = "" if self.nearest is None else f", did you mean {self.nearest!r}?"
        return f"unknown request {self.name!r}{hint}"


@dataclass(eq=False)
class Compacted(DefiniteError):
    """Events below `first_revision` were removed by retention; the reader missed some."""

    kind = "compacted"
    first_revision: int
    _template = "events below revision {first_revision} were removed by retention"


@dataclass(eq=False)
class HistoryChanged(Compacted):
    """The cluster was restored, and the events that the reader saw after `restored_revision` are
    lost. The new history starts at `first_revision`. Handle it like `Compacted`."""

    kind = "history_changed"
    restored_revision: int
    _template = (
        "the history changed: the cluster was restored to revision {restored_revision}, "
        "and the events that followed it are lost; read the current state again, or resume "
        "at revision {first_revision}"
    )


@dataclass(eq=False)
class Unauthorized(DefiniteError):
    """The caller is not authenticated."""

    kind = "unauthorized"
    detail: str
    _template = "not authorised: {detail}"


@dataclass(eq=False)
class Forbidden(DefiniteError):
    """The caller lacks a grant that this request needs."""

    kind = "forbidden"
    principal: str
    grant: str
    _template = "{principal} lacks the grant {grant}"


@dataclass(eq=False)
class Stopping(DefiniteError):
    """The node is shutting down and accepts no new requests. Use another node."""

    kind = "stopping"
    _template = "the node is shutting down"


@dataclass(eq=False)
class VersionMismatch(DefiniteError):
    """The two sides have no protocol version in common."""

    kind = "version_mismatch"
    ours: list[int]
    theirs: list[int]
    _template = "no common protocol version: ours {ours}, theirs {theirs}"


@dataclass(eq=False)
class Unreachable(DefiniteError):
    """No endpoint could be reached in time; the request was never sent."""

    kind = "unreachable"
    endpoints: list[str]
    detail: str = ""

    def message(self) -> str:
        # Only for display: do not repeat the address if the detail starts with it.
        if self.detail.startswith(f"{', '.join(self.endpoints)}: "):
            return f"could not reach {self.detail}"
        last = f" ({self.detail})" if self.detail else ""
        return f"could not reach {', '.join(self.endpoints)}{last}"


@dataclass(eq=False)
class Closed(DefiniteError):
    """The client was closed before the request was sent. `detail` explains an unexpected close."""

    kind = "closed"
    detail: str = ""

    def message(self) -> str:
        return f"the client is closed: {self.detail}" if self.detail else "the client is closed"


@dataclass(eq=False)
class Fenced(DefiniteError):
    """The consumer lost the session, lease or partition of a delivery.

    The event is delivered again to its new owner.
    """

    kind = "fenced"
    group: str
    revision: int
    _template = (
        'event {revision} of group "{group}" no longer belongs to this consumer; '
        "it is delivered again"
    )


@dataclass(eq=False)
class JobFailed(DefiniteError):
    """The job is dead or cancelled. It has no result, and none of its effects were applied.

    With the `state` "completed", the job and its effects are done, but its result was not stored.
    """

    kind = "job_failed"
    queue: str
    job: int
    state: str
    error: str | None = None

    @property
    def error_type(self) -> str | None:
        """The class name of the exception that failed the job, or the step of a workflow's run."""
        from tremula.values.error_types import error_type_of  # imports slow down short programs

        return error_type_of(self.error)

    def message(self) -> str:
        why = f": {self.error}" if self.error else ""
        if self.state == "cancelled" and not why:  # the cluster does not record which
            why = " (on request, or replaced by a newer job through debounce or if_exists)"
        return f'job {self.job} of queue "{self.queue}" is {self.state}{why}'


@dataclass(eq=False)
class LeaseLost(DefiniteError):
    """The client can no longer be sure that it has a lease. `lease` is the id in hexadecimal."""

    kind = "lease_lost"
    lease: str
    detail: str
    _template = "lease {lease} is lost: {detail}"


@dataclass(eq=False)
class LockLost(LeaseLost):
    """The client no longer holds a lock, a semaphore or a leadership, or its place in the queue."""

    kind = "lock_lost"
    name: str
    _template = 'lock "{name}" is lost: {detail}'


@dataclass(eq=False)
class LockTimeout(DefiniteError):
    """A lock, a semaphore or a leadership was not acquired in time. The client left the queue."""

    kind = "lock_timeout"
    name: str
    timeout_ms: int

    def message(self) -> str:
        waited = f" after {self.timeout_ms} ms" if self.timeout_ms else ""
        return f'lock "{self.name}" is held by another client{waited}'


@dataclass(eq=False)
class NodeFault(DefiniteError):
    """The request hit a bug in the node, or damaged data; nothing was changed."""

    kind = "node_fault"
    request: str
    _template = "{request} hit a bug in the node, or damaged data; its log has the details"


@dataclass(eq=False)
class ActionFault(OutcomeUnknown):
    """The request hit a bug in the node, possibly after it changed something."""

    kind = "action_fault"
    request: str
    _template = (
        "{request} hit a bug in the node and may have taken effect; the node's log has "
        "the details: please report it"
    )


@dataclass(eq=False)
class Timeout(OutcomeUnknown):
    """The deadline passed while the request was in flight."""

    kind = "timeout"
    timeout_ms: int
    _template = "no answer within {timeout_ms} ms; the request may still happen"
    _awaited = ""  # the work whose end the caller waited for, if any
    _state = "it may still be waiting or running. Wait again, or see its state with info()"

    def message(self) -> str:
        if not self._awaited:
            return super().message()
        return f"stopped waiting for {self._awaited} after {self.timeout_ms} ms; {self._state}"


@dataclass(eq=False)
class LeaderChanged(OutcomeUnknown):
    """The leader changed while the request was in flight."""

    kind = "leader_changed"
    _template = "the leader changed while the request was in flight; it may have happened"


@dataclass(eq=False)
class ConnectionLost(OutcomeUnknown):
    """The connection broke after the request was sent, and the request is not safe to repeat."""

    kind = "connection_lost"
    detail: str = ""

    def message(self) -> str:
        why = f" ({self.detail})" if self.detail else ""
        return f"connection lost{why} after the request was sent; it may have happened"


@dataclass(eq=False)
class RetryRefused(OutcomeUnknown):
    """The retry window rejected a retry, so the outcome of the first attempt is unknown."""

    kind = "retry_refused"
    reason: str
    detail: str = ""
    _template = "the retry was refused ({reason}); an earlier attempt may have happened"


@dataclass(eq=False)
class PartlyApplied(OutcomeUnknown):
    """A request or a method that takes several steps failed after it had changed something."""

    kind = "partly_applied"
    reason: str
    detail: str = ""
    done = cast("tuple[int, ...]", ())  # the ids that `submit_many` or `emit_and_wait` has created
    _template = "the request was applied only in part ({reason}: {detail}); repeat what is missing"


@contextmanager
def partly_applied_if(has_committed: bool, done: Iterable[int] = ()) -> Iterator[None]:
    """Turn a definite error into `PartlyApplied` if an earlier step of the request is committed."""
    try:
        yield
    except DefiniteError as error:
        if not has_committed:
            raise
        # A suggested name may be one that the caller must not learn.
        partial = PartlyApplied(error.code, split_hint(error.message())[0])
        partial.done = tuple(done)
        raise partial from error


@dataclass(eq=False)
class OtherDefinite(DefiniteError):
    """A definite error of a kind that this version does not know."""

    kind = "other_definite"
    name: str
    text: str
    _template = "{name}: {text}"


@dataclass(eq=False)
class OtherUnknown(OutcomeUnknown):
    """An error of a kind that this version does not know; the outcome is unknown."""

    kind = "other_unknown"
    name: str
    text: str
    _template = "{name}: {text}"


REGISTRY: dict[str, type[TremulaError]] = {
    error.kind: error
    for error in (
        NotLeader, NoLeader, NoMajority, Overloaded, DiskFull, Rejected, Vetoed, LimitExceeded,
        Malformed, UnknownRequest, Compacted, Unauthorized, Forbidden, Stopping, VersionMismatch,
        Unreachable, Closed, Fenced, JobFailed, LeaseLost, NodeFault, Timeout, LeaderChanged,
        ConnectionLost, RetryRefused, ActionFault, PartlyApplied, OtherDefinite, OtherUnknown,
        LockLost, LockTimeout, QuotaExceeded, HistoryChanged,
    )
}  # fmt: skip


def _shortened(value: object) -> object:
    """Cut the middle out of a string that quotes a huge argument."""
    if not isinstance(value, str) or len(value) <= ERROR_TEXT_MAX:
        return value
    half = ERROR_TEXT_MAX // 2
    return f"{value[:half]}[{len(value) - 2 * half} characters omitted]{value[-half:]}"


def unwrap_single(error: BaseException) -> BaseException:
    """Unwrap a single error from the nested exception groups that nurseries raise."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def explain(error: BaseException) -> str:
    """Describe an exception in one line. Return an empty string for a cancellation."""
    cause = unwrap_single(error)
    if not isinstance(cause, Exception):
        return ""
    try:
        return "".join(format_exception_only(cause)).strip()
    except OSError:  # Python 3.15 imports a module here, and descriptors may have run out
        return repr(cause)


def field_names(error: type[TremulaError]) -> list[str]:
    """Return the field names of an error class, in constructor order."""
    return [field.name for field in fields(cast(Any, error))]


def from_wire(value: Any) -> TremulaError:
    """Decode the result of `to_wire`. Anything unrecognizable has an unknown outcome."""
    if not (isinstance(value, list) and len(value) >= 4 and isinstance(value[3], dict)):
        return OtherUnknown("undecodable", repr(value)[:200])
    outcome, kind, message, values = value[:4]
    error = REGISTRY.get(kind) if isinstance(kind, str) else None
    # The outcome on the wire overrides what this version assumes about the kind.
    if error is not None and issubclass(error, OutcomeUnknown) == (outcome != DEFINITE):
        known = field_names(error)
        try:
            return error(**{name: item for name, item in values.items() if name in known})
        except TypeError:
            pass  # Another version defines this kind with other fields. Keep its message.
    other = OtherDefinite if outcome == DEFINITE else OtherUnknown
    return other(str(kind), str(message))
