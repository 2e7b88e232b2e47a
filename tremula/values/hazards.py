"""Hazards: things that users' code was seen to do, and that can give wrong data (ADR 0107).

The code that sees one calls `report`, before anything is written. In a hook or a job, the context
passes it to the `HazardReporter` of its node or worker, which logs it and tells the cluster.
docs/reference/hazards.md lists the kinds.
"""

from __future__ import annotations

import logging
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final, NamedTuple

STRICT_VERSIONS: Final = ("0.9",)  # values of `strict` that also refuse the kinds below
_KINDS_SINCE_0_9: Final = frozenset({"continued_after_cleanup"})
_OFF: Final = ("", "false", "0", "no", "off")  # only nodes and workers refuse other spellings
CURRENT_CONTEXT: Final[ContextVar[Any]] = ContextVar("hook", default=None)
"""The `HookContext` of the running hook or job, if any. Its class is in a higher layer."""


class HazardError(Exception):
    """The code has done something that can give wrong data, and `strict` is set."""

    kind: str = ""  # as in the table of hazards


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
    """Report a hazard of the running code. Under `strict`, also raise HazardError."""
    hazard = Hazard(kind, message, detail)
    context = CURRENT_CONTEXT.get()
    if context is None:
        log_once(hazard)
    else:
        context._report_hazard(hazard)
    if not only_warns and is_strict(kind):
        error = HazardError(hazard.text)
        error.kind = kind
        raise error


def report_id_in_veto_rule() -> None:
    """Report that code uses the id of a write which has no revision yet."""
    report(
        "id_in_veto_rule",
        "a veto rule reads context.event_id, which is the same for all writes, because"
        " they are not committed yet: decide from the write and from context.store",
    )


def is_strict(kind: str = "") -> bool:
    """Return whether `strict` makes a kind of hazard an error in the running code.

    `strict = true` refuses only the kinds of 0.8, so that a program which has set it keeps working.
    """
    context = CURRENT_CONTEXT.get()
    strict = None if context is None else context.usage.is_strict
    if strict is None:
        from tremula import defaults  # imports slow down short programs

        strict = defaults.look_up("strict") or ""
    if kind in _KINDS_SINCE_0_9:
        return strict in STRICT_VERSIONS
    return strict.lower() not in _OFF


def log_hazard(hazard: Hazard) -> None:
    """Write a hazard to Python's log."""
    where = f" in {hazard.function}" if hazard.function else ""
    if hazard.handler != hazard.function:
        where += f' of "{hazard.handler}"'
    logging.getLogger("tremula.jobs").warning("hazard %s%s: %s", hazard.kind, where, hazard.text)


log_once: Final = lru_cache(256)(log_hazard)
"""For code that no node or worker runs."""
