"""Pass a hook's event on as the cause of every write that the hook makes.

Without its cause and hop count, a write starts a new chain, and a hook that triggers itself never
stops. Clients find the cause in the running task or thread, or else in the environment.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, Protocol

from tremula.events.event import Event

VARIABLE: Final = "TREMULA_HOOK_CAUSE"
"""The environment variable that passes a cause to a command."""


class Cause(NamedTuple):
    """The event that a hook is handling."""

    cluster_id: str
    correlation_id: int | str
    causation_id: int
    hops: int  # of the hook's writes

    @classmethod
    def of(cls, cluster_id: str, events: Sequence[Event]) -> Cause:
        """Return the cause for the events of one attempt."""
        newest = events[-1]
        correlation_id = newest.revision if newest.correlation_id is None else newest.correlation_id
        hops = 1 + max(event.hops for event in events)
        return cls(str(cluster_id), correlation_id, newest.revision, hops)

    def to_variable(self) -> str:
        """Return the value of `VARIABLE`."""
        return json.dumps(self)


class Hook(Protocol):
    """The context of a running hook."""

    @property
    def cluster_id(self) -> str: ...
    @property
    def events(self) -> Sequence[Event]: ...


CURRENT: Final[ContextVar[Hook | None]] = ContextVar("hook", default=None)


def current() -> Cause | None:
    """Return the cause of the hook that runs in this task or thread. Hot path."""
    hook = CURRENT.get()
    return None if hook is None else Cause.of(hook.cluster_id, hook.events)


def from_environment() -> Cause | None:
    """Return the cause of the hook that started this process. An invalid value counts as unset."""
    try:
        cause = Cause(*json.loads(os.environ.get(VARIABLE, "")))
    except (ValueError, TypeError):
        return None
    from tremula.values.arguments import is_count  # most programs never get here

    is_correlation = isinstance(cause.correlation_id, str) or is_count(cause.correlation_id)
    is_valid = is_correlation and is_count(cause.causation_id) and is_count(cause.hops)
    return cause if is_valid else None


class CausedTrace(list[Any]):
    """The trace of a request, whose unset fields come from a cause.

    The cluster is known only when the request is sent.
    """

    def __init__(self, trace: list[Any] | None, cause: Cause) -> None:
        super().__init__(trace or [None] * 4)
        self._cause = cause

    def for_cluster(self, cluster_id: str | None) -> list[Any]:
        """Return the trace to send. Another cluster has other revisions, and gets only the hops."""
        cause = self._cause
        ids = cause[1:3] if cause.cluster_id == cluster_id else (None, None)
        defaults = [*ids, cause.hops]
        return [
            *(other if own is None else own for own, other in zip(self, defaults, strict=False)),
            *self[len(defaults) :],
        ]
