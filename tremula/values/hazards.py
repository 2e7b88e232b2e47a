"""Hazards: things that users' code was seen to do, and that can give wrong data (ADR 0107).

The code that sees one calls `report`, before anything is written. In a hook or a job, the context
passes it to the `HazardReporter` of its node or worker, which logs it and tells the cluster.
docs/reference/hazards.md lists the kinds.
"""

import logging
import os
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final, NamedTuple

CURRENT_CONTEXT: Final[ContextVar[Any]] = ContextVar("hook", default=None)
"""The `HookContext` of the running hook or job, if any. Its class is in a higher layer."""


class HazardError(Exception):
    """The code was about to do something that can give wrong data. It is not retried."""

    def __init__(self, message: str = "", kind: str = "") -> None:
        super().__init__(message)
        self.kind: str = kind  # as in the table of hazards


class Hazard(NamedTuple):
    """One observation."""

    kind: str
    message: str  # names the correct form; the cluster stores it, so it has no keys or values
    detail: str = ""  # only for the log, so it may have them
    handler: str = ""  # in a worker, the name of a job
    function: str = ""

    @property
    def text(self) -> str:
        return f"{self.message} ({self.detail})" if self.detail else self.message


def report(kind: str, message: str, *, detail: str = "", only_warns: bool = False) -> None:
    """Report a hazard of the running code. Also raise HazardError, unless `strict = false`."""
    hazard = Hazard(kind, message, detail)
    context = CURRENT_CONTEXT.get()
    if context is None:
        log_once(hazard)
    else:
        context._report_hazard(hazard)
    if not only_warns and is_strict():
        error = HazardError(hazard.text, kind)
        if context is not None:
            context._note_refusal(error)
        raise error


def report_lost_expiry(key: str) -> None:
    """Report a put that follows a read of a key with an expiry. Raises HazardError."""
    report(
        "lost_expiry",
        "a put after a read would make a key permanent that has a TTL or a lease: pass"
        " keep_ttl=True to keep that, keep_ttl=False to make the key permanent, or a new ttl or"
        " lease",
        detail=f"the key {key!r}",
    )


def refusal_behind(error: BaseException | None) -> HazardError | None:
    """Return the HazardError that an exception is, contains, or was raised for.

    A retry would meet it again, so it ends the attempts however the code has wrapped it.
    """
    pending = [error]
    seen: set[int] = set()
    while pending:
        each = pending.pop()
        if isinstance(each, HazardError):
            return each
        # Any other exception, such as that which suspends a run, only passes through a handler.
        if isinstance(each, Exception | BaseExceptionGroup) and id(each) not in seen:
            seen.add(id(each))
            pending += [each.__context__, each.__cause__]
            if isinstance(each, BaseExceptionGroup):
                pending += reversed(each.exceptions)
    return None


def is_strict() -> bool:
    """Return whether hazards are errors in the running code. Only `strict = false` says no."""
    context = CURRENT_CONTEXT.get()
    strict = None if context is None else context.usage.is_strict
    return (strict or os.environ.get("TREMULA_STRICT")) != "false"


def log_hazard(hazard: Hazard) -> None:
    """Write a hazard to Python's log."""
    where = f" in {hazard.function}" if hazard.function else ""
    if hazard.handler != hazard.function:
        where += f' of "{hazard.handler}"'
    logging.getLogger("tremula.jobs").warning("hazard %s%s: %s", hazard.kind, where, hazard.text)


log_once: Final = lru_cache(256)(log_hazard)
"""For code that no node or worker runs."""
