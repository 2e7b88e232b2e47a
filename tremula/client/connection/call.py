"""One client request, from its first attempt to its result.

What to do after a failed attempt depends only on whether the request is safe to repeat, and whether
an earlier attempt may have been applied. This module does not use connections or time.
"""

from collections.abc import Callable
from contextvars import ContextVar
from enum import Enum
from math import inf
from typing import Any

from tremula.errors import (
    ActionFault,
    DiskFull,
    NoLeader,
    NoMajority,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    Rejected,
    RetryRefused,
    Stopping,
    TremulaError,
    Unreachable,
    Vetoed,
)
from tremula.protocol import CALL, IDEMPOTENT
from tremula.requests import MUTATIONS, READS, URGENT

SESSION_OPEN = "session.open"
SESSION_CLOSE = "session.close"
SESSION_EXPIRED = "session_expired"
REQUEST_TOO_OLD = "request_too_old"
RESULT_FORGOTTEN = "result_forgotten"
# Rejections by the retry window. The state machine did not evaluate the operation.
RETRY_WINDOW_REASONS = frozenset((SESSION_EXPIRED, REQUEST_TOO_OLD, RESULT_FORGOTTEN))
_TEMPORARY = (
    OutcomeUnknown, NoLeader, NotLeader, NoMajority, Overloaded, Stopping, Unreachable, DiskFull,
)  # fmt: skip

EXTENSION_MS = 10_000  # see `ClientCall.extend`

Done = Callable[[Any], None]

HAS_WRITTEN: ContextVar[bool] = ContextVar("has_written", default=False)
"""Whether this trio task has started a write. If a close cancels it, the outcome is unknown."""


class RepeatSafety(Enum):
    """The effect of repeating a request."""

    READ = "read"  # none
    MUTATION = "mutation"  # none, because the cluster deduplicates by (client_id, seq)
    OTHER = "other"  # unknown, so it is resent only if it was certainly not applied


# Aliases for hot paths: an attribute lookup on the enum costs ten times as much.
READ, MUTATION, OTHER = RepeatSafety


class NextStep(Enum):
    """What to do with a call whose attempt failed."""

    FINISH = "finish"  # return the error to the caller
    RETRY = "retry"  # resend after a backoff
    RENEW_SEQ = "renew_seq"  # resend with a new seq: this one was rejected and never applied
    RENEW_SESSION = "renew_session"  # resend in a new session, for the same reason


class ClientCall:
    """A request and the state of its attempts."""

    __slots__ = (
        "args", "attempts", "client_id", "deadline", "done", "is_extended", "kind", "last_error",
        "maybe_happened", "name", "seq", "timeout_ms", "trace",
    )  # fmt: skip

    def __init__(
        self,
        name: str,
        args: list[Any],
        done: Done,
        timeout_ms: int,
        deadline: float,
        trace: list[Any] | None,
    ) -> None:
        self.name = name
        self.args = args
        self.done = done
        self.timeout_ms = timeout_ms
        self.deadline = deadline
        self.trace = trace
        self.kind = _KINDS.get(name, OTHER)
        self.client_id = 0  # assigned with `seq` at the first attempt, and then kept
        self.seq = 0
        self.attempts = 0  # failed attempts
        self.maybe_happened = False  # an attempt with an unknown outcome was sent
        self.is_extended = False
        self.last_error: TremulaError | None = None

    @property
    def is_urgent(self) -> bool:
        """Whether it passes the client's other writes, with or without an idempotency key."""
        return self._operation in URGENT

    @property
    def _operation(self) -> str:
        return self.name if self.name != IDEMPOTENT or len(self.args) < 2 else str(self.args[-2])

    def extend(self) -> None:
        """Extend the deadline of a `client.call` request that may have been applied, once.

        The hook's timeout starts only when the request is applied. If the request was sent late,
        the client would give up first, and report an unknown outcome although the cluster is about
        to respond.
        """
        if self._operation == CALL and not self.is_extended:
            self.is_extended = True
            self.timeout_ms += EXTENSION_MS
            self.deadline += EXTENSION_MS / 1000

    def give_up(self) -> None:
        """Keep a call whose caller was cancelled from being sent, or sent again."""
        self.deadline = -inf

    def renew(self) -> None:
        """Allow a new (client_id, seq). Only valid if no attempt was applied."""
        self.client_id = self.seq = 0


_KINDS = dict.fromkeys(READS, READ) | dict.fromkeys((*MUTATIONS, IDEMPOTENT), MUTATION)
# Opening a session twice only leaves an unused one to expire, and closing is idempotent.
_KINDS |= {SESSION_OPEN: READ, SESSION_CLOSE: READ}


def is_permanent(error: TremulaError) -> bool:
    """Return whether repeating the request cannot help, so that a loop must report the error."""
    return not isinstance(error, _TEMPORARY) or isinstance(error, ActionFault)


def after_error(call: ClientCall, error: TremulaError) -> tuple[NextStep, TremulaError]:
    """Return the next step after an attempt failed with `error`, and the error to report."""
    if isinstance(error, OutcomeUnknown):
        is_final = call.kind is OTHER or isinstance(error, ActionFault)
        return (NextStep.FINISH if is_final else NextStep.RETRY), error
    if isinstance(error, (NoLeader, NotLeader, Overloaded, Stopping)):
        return NextStep.RETRY, error
    if call.kind is not MUTATION:
        return NextStep.FINISH, error
    if isinstance(error, (Vetoed, QuotaExceeded)) or (
        isinstance(error, Rejected) and error.reason not in RETRY_WINDOW_REASONS
    ):
        # The state machine's decision on (client_id, seq) holds for every attempt.
        return NextStep.FINISH, error
    if call.maybe_happened and isinstance(error, DiskFull):
        return NextStep.RETRY, error  # only the state machine knows the outcome
    if call.maybe_happened or error.code == RESULT_FORGOTTEN:
        return NextStep.FINISH, RetryRefused(error.code, error.message())
    if isinstance(error, Rejected):
        expired = error.reason == SESSION_EXPIRED
        return (NextStep.RENEW_SESSION if expired else NextStep.RENEW_SEQ), error
    return NextStep.FINISH, error
