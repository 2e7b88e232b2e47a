"""The three ways in which an attempt can end, and their form between processes.

An attempt is one call of a hook or a job. The process that has run it sends the outcome to its
supervisor in one of these forms, to which other releases may add fields:

    [] or took_us      a success with nothing else to report
    ["succeeded", effects, result, exchange, took_us, used_client, key_flags]
    ["failed", kind, {field: value}]
    ["postponed", delay_ms, splits_batch]
    None               no outcome: the attempt was stopped, or has not begun
"""

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from enum import StrEnum
from functools import lru_cache
from typing import Any, Final

from tremula.effects import Effect
from tremula.events.event import Event
from tremula.events.key_changes import CONTINUES, READ_OLD, READ_UNKNOWN
from tremula.jobs.backoff import Backoff
from tremula.jobs.definition import Policy
from tremula.limits.events import REDELIVERY_DELAY_MS_MAX
from tremula.runtime.api.delivery import Exchange

POLICY_PREFIX: Final = "job-"
"""The prefix of headers that pass submission options to the worker."""


class FailureKind(StrEnum):
    """How an attempt failed."""

    ERROR = "error"  # it raised an exception or exited with an error code
    TIMEOUT = "timeout"  # it exceeded its timeout
    CRASH = "crash"  # it crashed its process
    FILTER = "filter"  # its filter could not be evaluated


@dataclass(frozen=True, slots=True)
class Succeeded:
    """The function returned. Its effects are not committed yet."""

    effects: tuple[Effect, ...] = ()
    output: str = ""
    result: str | bytes | None = None  # jobs only: JSON or bytes
    exchange: Exchange | None = None  # webhooks only
    took_us: int | None = field(default=None, compare=False)  # set by runners that run series
    used_client: bool = field(default=False, compare=False)  # set only if it has effects
    key_flags: int = 0  # of a hook on keys; see tremula/events/key_changes.py


@dataclass(frozen=True, slots=True)
class Failed:
    """The attempt failed through its own fault, and counts."""

    error: str  # human-readable
    _: KW_ONLY
    kind: FailureKind = FailureKind.ERROR
    final: bool = False  # a retry cannot succeed
    output: str = ""  # the tail of what it has logged or printed, for the history
    retry_in_ms: int | None = None  # replaces the backoff
    retry_after_ms: int | None = None  # the minimum delay before the next attempt
    hold_handler_ms: int | None = None  # pause the whole handler this long; 0 means breaker_open_ms
    exchange: Exchange | None = None  # webhooks only
    did_not_run: bool = False  # it returned its work instead of doing it
    quoted: str = ""  # the part of `error` that is a command's stderr or a receiver's response
    never_blocks: bool = False  # no change can make it succeed, so `block` dead-letters it too
    reads: Sequence[Any] = field(default=(), compare=False)  # through the store
    traceback: str = field(default="", compare=False)  # of an exception, with its causes
    cause: BaseException | None = field(default=None, compare=False)  # stays in its process
    is_logged: bool = field(default=False, compare=False)  # the log has the cause already

    def log_fields(self) -> dict[str, str]:
        """Return the fields that describe it in a node's log."""
        fields = {"kind": self.kind.value, "error": self.error}
        if self.traceback:  # in a node's log, Python's heading marks a fault of the node itself
            fields["traceback"] = self.traceback.replace("Traceback (most", "(most")
        return fields

    def under(self, policy: Policy, job: Event, attempt: int) -> Failed:
        """Apply the function's retry policy, except where the job has its own."""
        failed = self
        headers = job.headers
        is_exhausted = policy.max_attempts is not None and attempt >= policy.max_attempts
        if is_exhausted and POLICY_PREFIX + "max_attempts" not in headers:
            failed = replace(failed, final=True)
        has_backoff = any(name.startswith(POLICY_PREFIX + "backoff") for name in headers)
        if policy.backoff is not None and self.retry_in_ms is None and not has_backoff:
            delay_ms = Backoff(*policy.backoff).delay_ms(job.revision, attempt)
            failed = replace(failed, retry_in_ms=delay_ms)
        return failed


@dataclass(frozen=True, slots=True)
class Postponed:
    """The event or job runs again later. The attempt does not count."""

    delay_ms: int = 0
    output: str = ""
    splits_batch: bool = False  # the cause may be one event, which must not hold up the others


Outcome = Succeeded | Failed | Postponed
DONE: Final = Succeeded()  # the most frequent outcome, which has a faster path
_KEY_FLAGS: Final = READ_OLD | READ_UNKNOWN | CONTINUES
_TOOK_US_MAX: Final = 1 << 50  # longer than any timeout
_SENT_FIELDS: Final[dict[str, Any]] = {
    "error": str,
    "final": bool,
    "retry_in_ms": int | None,
    "retry_after_ms": int | None,
    "hold_handler_ms": int | None,
    "exchange": tuple | list | None,
    "did_not_run": bool,
    "quoted": str,
    "traceback": str,
    "never_blocks": bool,
    "reads": tuple | list,
}
"""The fields of a failure on the wire. They go by name, because the two releases may differ."""


def outcome_to_wire(outcome: Outcome | None, took_us: int | None = None) -> object:
    """Return values for msgpack, without the output, which is sent as it is written. Hot path."""
    if outcome is DONE:
        return () if took_us is None else took_us
    if isinstance(outcome, Succeeded):
        effects = [each.to_wire() for each in outcome.effects]
        took_us = outcome.took_us if took_us is None else took_us
        usage = outcome.used_client, outcome.key_flags
        return "succeeded", effects, outcome.result, outcome.exchange, took_us, *usage
    if isinstance(outcome, Failed):
        return "failed", outcome.kind.value, {name: getattr(outcome, name) for name in _SENT_FIELDS}
    return None if outcome is None else ("postponed", outcome.delay_ms, outcome.splits_batch)


def outcome_from_wire(wire: Any, output: str = "") -> Outcome | None:
    """Reverse `outcome_to_wire`. Raises TypeError or ValueError. Hot path."""
    if type(wire) is int and 0 <= wire < _TOOK_US_MAX:
        return Succeeded(output=output, took_us=wire) if output else _done_in(wire)
    match wire:
        case []:
            return Succeeded(output=output) if output else DONE
        case ["succeeded", effects, None | str() | bytes() as result, exchange, took_us, *more]:
            if took_us is None or (type(took_us) is int and 0 <= took_us < _TOOK_US_MAX):
                effects = tuple(map(_effect_from_wire, effects))
                used_client, flags, *_ = (*more, 0, 0)  # other people's workers may omit them
                usage = used_client is True, flags & _KEY_FLAGS
                return Succeeded(effects, output, result, exchange, took_us, *usage)
        case ["failed", kind, dict(sent), *_]:
            fields = {name: sent[name] for name in _SENT_FIELDS if name in sent}
            if all(isinstance(fields[name], _SENT_FIELDS[name]) for name in fields):
                return Failed(kind=FailureKind(kind), output=output, **fields)
        case ["postponed", int(delay_ms), *more] if 0 <= delay_ms <= REDELIVERY_DELAY_MS_MAX:
            return Postponed(delay_ms, output, more[:1] == [True])
        case None:
            return None
    raise ValueError("expected the outcome of an attempt")


@lru_cache(1024)  # a frozen dataclass is slow to build
def _done_in(took_us: int) -> Succeeded:
    return Succeeded(took_us=took_us)


def _effect_from_wire(wire: Any) -> Effect:
    name, arguments = wire
    return Effect(str(name), tuple(arguments))
