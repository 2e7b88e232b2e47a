"""Every error that a caller of the cluster can get, split by what the caller may conclude.

`DefiniteError`: the request did not happen and never will. `OutcomeUnknown`: it may have happened.
When in doubt an error is `OutcomeUnknown`. Each class has a stable `kind`, the key of `REGISTRY`;
docs/reference/errors.md describes each and a test keeps it complete. An exception carries fields
and builds its message from them; it never carries prose made elsewhere, except details of a
refusal.

May not: know sockets, trio or how a request travels.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from traceback import format_exception_only
from typing import Any, ClassVar, cast

from pubsub.rejection import Rejection, split_hint

DEFINITE = 0
UNKNOWN = 1
ERROR_TEXT_MAX = 8_192  # characters of a message or a field that a node sends

# Rejections that stand for errors of another kind.
VETOED = "vetoed"
VETOES_UNASKED = ("veto_unjudged", "veto_outdated")
RIGHTS_CHANGED = "rights_changed"
REPLACED_BYTES = "replaced_bytes"  # the limit that a smaller batch would keep


class TremulaError(Exception):
    """The root of all errors that cross an interface of Tremula."""

    kind: ClassVar[str]

    @property
    def code(self) -> str:
        """The stable word to branch on; of a `Rejected` it is the reason of the rejection."""
        return self.kind

    def message(self) -> str:
        """One sentence for people, built from the fields."""
        raise NotImplementedError

    def __str__(self) -> str:
        return self.message()

    def to_wire(self) -> list[object]:
        """`[outcome, kind, message, fields]`: who does not know the kind can still act on it."""
        outcome = UNKNOWN if isinstance(self, OutcomeUnknown) else DEFINITE
        values = {name: _shortened(getattr(self, name)) for name in field_names(type(self))}
        return [outcome, self.kind, _shortened(self.message()), values]


class DefiniteError(TremulaError):
    """The request did not happen, and will not happen unless it is sent again."""


class OutcomeUnknown(TremulaError):
    """The request may have happened, or may still happen."""


@dataclass(eq=False)
class NotLeader(DefiniteError):
    """This node does not lead; `leader` does, as far as this node knows."""

    kind = "not_leader"
    leader: str | None = None

    def message(self) -> str:
        return f"this node is not the leader (known leader: {self.leader or 'none'})"


@dataclass(eq=False)
class NoLeader(DefiniteError):
    """The node knows no leader, so the request was not started. It may say how many of the voters
    it reaches, itself included."""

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
    """The client could not send the request: what had to be answered first, by a majority of the
    cluster, was not."""

    kind = "no_majority"
    timeout_ms: int

    def message(self) -> str:
        return f"no majority of the cluster answered within {self.timeout_ms} ms; nothing was sent"


@dataclass(eq=False)
class Overloaded(DefiniteError):
    """A bounded queue is full; the request was not started."""

    kind = "overloaded"
    queue: str
    maximum: int | None = None

    def message(self) -> str:
        bound = "" if self.maximum is None else f" (bound {self.maximum})"
        return f"{self.queue} is full{bound}, try again later"


@dataclass(eq=False)
class DiskFull(DefiniteError):
    """The disks of so many nodes are nearly full that only what makes room is still done."""

    kind = "disk_full"
    nodes: list[str]

    def message(self) -> str:
        return (
            f"the disks of {', '.join(self.nodes)} are nearly full: nothing is added until there "
            "is room; reads, deletes and retention go on"
        )


@dataclass(eq=False)
class Rejected(DefiniteError):
    """The replicated state machine refused the operation; `code` is the reason's stable word."""

    kind = "rejected"
    reason: str
    detail: str = ""

    @classmethod
    def of(cls, rejection: Rejection) -> DefiniteError:
        """The error that stands for a rejection of the state machine."""
        code, detail = rejection
        if code == VETOED:
            rule, _, reason = detail.partition(": ")
            return Vetoed(rule, reason)
        if code in VETOES_UNASKED:
            # Rules that this node has just heard of. Whoever asks again finds them known.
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
    """A veto rule of the cluster forbids it (docs/guides/veto.md)."""

    kind = "vetoed"
    rule: str
    reason: str

    def message(self) -> str:
        return f'the veto rule "{self.rule}" refuses it: {self.reason}'


@dataclass(eq=False)
class LimitExceeded(DefiniteError):
    """Something is larger than its limit (docs/reference/limits.md)."""

    kind = "limit_exceeded"
    limit: str
    actual: int
    maximum: int | None = None

    def message(self) -> str:
        bound = "" if self.maximum is None else f", the limit is {self.maximum}"
        return f"{self.limit}: {self.actual}{bound}"


@dataclass(eq=False)
class Malformed(DefiniteError):
    """The bytes or the arguments do not have the shape that the protocol asks for."""

    kind = "malformed"
    detail: str

    def message(self) -> str:
        return f"malformed: {self.detail}"


@dataclass(eq=False)
class UnknownRequest(DefiniteError):
    """The node serves no request of this name."""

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

    def message(self) -> str:
        return f"events below revision {self.first_revision} were removed by retention"


@dataclass(eq=False)
class Unauthorized(DefiniteError):
    """Nobody knows who the caller is, so he may do nothing."""

    kind = "unauthorized"
    detail: str

    def message(self) -> str:
        return f"not authorised: {self.detail}"


@dataclass(eq=False)
class Forbidden(DefiniteError):
    """The caller lacks a grant that this request needs."""

    kind = "forbidden"
    principal: str
    grant: str

    def message(self) -> str:
        return f"{self.principal} lacks the grant {self.grant}"


@dataclass(eq=False)
class Stopping(DefiniteError):
    """The node is shutting down and starts no new request; another node will."""

    kind = "stopping"

    def message(self) -> str:
        return "the node is shutting down"


@dataclass(eq=False)
class VersionMismatch(DefiniteError):
    """The two ends share no version of the protocol."""

    kind = "version_mismatch"
    ours: list[int]
    theirs: list[int]

    def message(self) -> str:
        return f"no common protocol version: ours {self.ours}, theirs {self.theirs}"


@dataclass(eq=False)
class Unreachable(DefiniteError):
    """No endpoint could be reached in time; the request was never sent."""

    kind = "unreachable"
    endpoints: list[str]
    detail: str = ""

    def message(self) -> str:
        if self.detail.startswith(f"{', '.join(self.endpoints)}: "):
            return f"could not reach {self.detail}"
        last = f" ({self.detail})" if self.detail else ""
        return f"could not reach {', '.join(self.endpoints)}{last}"


@dataclass(eq=False)
class Closed(DefiniteError):
    """The client was closed before the request was sent; `detail` says why, if nobody closed it."""

    kind = "closed"
    detail: str = ""

    def message(self) -> str:
        return f"the client is closed: {self.detail}" if self.detail else "the client is closed"


@dataclass(eq=False)
class Fenced(DefiniteError):
    """What was delivered is not this consumer's any more: its session, its lease or its partition
    was lost. The event is delivered again, to whoever has it now."""

    kind = "fenced"
    group: str
    revision: int

    def message(self) -> str:
        return (
            f'event {self.revision} of group "{self.group}" is not this consumer\'s any more; '
            "it is delivered again"
        )


@dataclass(eq=False)
class JobFailed(DefiniteError):
    """The job is over and has no result: it is dead or cancelled. None of its effects counts."""

    kind = "job_failed"
    queue: str
    job: int
    state: str
    error: str | None = None

    def message(self) -> str:
        why = f": {self.error}" if self.error else ""
        return f'job {self.job} of queue "{self.queue}" is {self.state}{why}'


@dataclass(eq=False)
class NodeFault(DefiniteError):
    """The request hit a bug in the node; nothing was changed."""

    kind = "node_fault"
    request: str

    def message(self) -> str:
        return (
            f"{self.request} met a fault of the node, whose log has the details: please report it"
        )


@dataclass(eq=False)
class ActionFault(OutcomeUnknown):
    """The request hit a bug in the node, possibly after it changed something."""

    kind = "action_fault"
    request: str

    def message(self) -> str:
        return (
            f"{self.request} hit a bug in the node and may have taken effect; the node's log has "
            "the details: please report it"
        )


@dataclass(eq=False)
class Timeout(OutcomeUnknown):
    """The deadline passed while the request was under way."""

    kind = "timeout"
    timeout_ms: int

    def message(self) -> str:
        return f"no answer within {self.timeout_ms} ms; the request may still happen"


@dataclass(eq=False)
class LeaderChanged(OutcomeUnknown):
    """Leadership moved while the request was under way."""

    kind = "leader_changed"

    def message(self) -> str:
        return "the leader changed while the request was under way; it may have happened"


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
    """A retry was refused by the retry window, which says nothing about the first attempt."""

    kind = "retry_refused"
    reason: str
    detail: str = ""

    def message(self) -> str:
        return f"the retry was refused ({self.reason}); an earlier attempt may have happened"


@dataclass(eq=False)
class OtherDefinite(DefiniteError):
    """A definite error of a kind that this version does not know."""

    kind = "other_definite"
    name: str
    text: str

    def message(self) -> str:
        return f"{self.name}: {self.text}"


@dataclass(eq=False)
class OtherUnknown(OutcomeUnknown):
    """An error of a kind that this version does not know; the outcome is unknown."""

    kind = "other_unknown"
    name: str
    text: str

    def message(self) -> str:
        return f"{self.name}: {self.text}"


REGISTRY: dict[str, type[TremulaError]] = {
    error.kind: error
    for error in (
        NotLeader, NoLeader, NoMajority, Overloaded, DiskFull, Rejected, Vetoed, LimitExceeded,
        Malformed, UnknownRequest, Compacted, Unauthorized, Forbidden, Stopping, VersionMismatch,
        Unreachable, Closed, Fenced, JobFailed, NodeFault, Timeout, LeaderChanged, ConnectionLost,
        RetryRefused, ActionFault, OtherDefinite, OtherUnknown,
    )
}  # fmt: skip


def _shortened(value: object) -> object:
    """Cut the middle out of a text that quotes a huge argument."""
    if not isinstance(value, str) or len(value) <= ERROR_TEXT_MAX:
        return value
    half = ERROR_TEXT_MAX // 2
    return f"{value[:half]}[{len(value) - 2 * half} characters omitted]{value[-half:]}"


def sole(error: BaseException) -> BaseException:
    """The one error inside nested groups: nurseries wrap what somebody meant to say plainly."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def explain(error: BaseException) -> str:
    """What a foreign error is, in a line; of a cancellation nothing."""
    if isinstance(sole(error), Exception):
        return "".join(format_exception_only(sole(error))).strip()
    return ""


def field_names(error: type[TremulaError]) -> list[str]:
    """The names of the fields of an error class, in the order of its constructor."""
    return [field.name for field in fields(cast(Any, error))]


def from_wire(value: Any) -> TremulaError:
    """The error that `to_wire` described; whatever cannot be understood has an unknown outcome."""
    if not (isinstance(value, list) and len(value) >= 4 and isinstance(value[3], dict)):
        return OtherUnknown("undecodable", repr(value)[:200])
    outcome, kind, message, values = value[:4]
    error = REGISTRY.get(kind) if isinstance(kind, str) else None
    # The outcome on the wire wins over what this version believes about the kind.
    if error is not None and issubclass(error, OutcomeUnknown) == (outcome != DEFINITE):
        known = field_names(error)
        try:
            return error(**{name: item for name, item in values.items() if name in known})
        except TypeError:
            pass  # A field is missing: another version's idea of this kind. Keep its words.
    other = OtherDefinite if outcome == DEFINITE else OtherUnknown
    return other(str(kind), str(message))
