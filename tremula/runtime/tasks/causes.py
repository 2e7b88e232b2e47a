"""Pass a hook's event on as the cause of every write that the hook makes.

Without its cause and hop count, a write starts a new chain, and a hook that triggers itself never
stops. Clients find the cause in the running task or thread, or else in the environment.

The hop count is the number of hooks that have triggered each other so far. The source names the
hook or job that writes. A request carries them in its trace, which is the list [correlation_id,
causation_id, hops, traceparent, namespace, source].
"""

import json
import os
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from itertools import zip_longest
from typing import Any, Final, NamedTuple, Protocol

from tremula.events.event import Event, is_source
from tremula.values.hazards import CURRENT_CONTEXT

VARIABLE: Final = "TREMULA_HOOK_CAUSE"
"""The environment variable that passes a cause to a command."""
SOURCE_VARIABLE: Final = "TREMULA_HOOK_SOURCE"
"""The one that passes its source."""
KEY_READS: Final = frozenset(("get", "range", "count"))


class _Delivery(Protocol):
    @property
    def event(self) -> Event: ...
    @property
    def is_job(self) -> bool: ...


class Cause(NamedTuple):
    """A running hook and its event, or a running job, which has only a source."""

    cluster_id: str
    correlation_id: int | str | None
    causation_id: int | None
    hops: int | None  # of the hook's writes
    source: str | None = None

    @classmethod
    def of(
        cls,
        cluster_id: str,
        handler: str,
        deliveries: Sequence[_Delivery],
        queue: str | None = None,
    ) -> Cause:
        """Return the cause for one attempt."""
        from tremula.events import sources  # most programs never get here

        newest = deliveries[-1].event
        if deliveries[-1].is_job:  # a chain of jobs may be endless
            return cls(
                str(cluster_id),
                correlation_id=None,
                causation_id=None,
                hops=None,
                source=sources.of_job(queue or "", newest.topic),
            )
        correlation_id = newest.revision if newest.correlation_id is None else newest.correlation_id
        hops = 1 + max(each.event.hops for each in deliveries)
        return cls(str(cluster_id), correlation_id, newest.revision, hops, sources.of_hook(handler))

    def to_variable(self) -> str:
        """Return the value of `VARIABLE`."""
        return json.dumps([self.cluster_id, self.correlation_id, self.causation_id, self.hops])

    def to_environment(self) -> dict[str, str]:
        """Return the variables for a child process."""
        return {VARIABLE: self.to_variable(), SOURCE_VARIABLE: self.source or ""}


class Hook(Protocol):
    """The context of a running hook or job."""

    @property
    def _may_call(self) -> bool: ...
    def _cause(self) -> Cause: ...
    def _note_key_read(self, key: str | None) -> None: ...
    def _check_request(self, name: str, arguments: Sequence[Any]) -> None: ...


CURRENT: Final[ContextVar[Hook | None]] = CURRENT_CONTEXT


def current() -> Cause | None:
    """Return the cause of the hook or job that runs in this task or thread. Hot path."""
    hook = CURRENT.get()
    return None if hook is None else hook._cause()


def note_key_read(key: object) -> None:
    """Report to the running hook or job that a client reads outside of its transaction.

    `key` is None if it reads several.
    """
    if (hook := CURRENT.get()) is not None:
        hook._note_key_read(key if isinstance(key, str) else None)


def check_request(name: str, arguments: Sequence[Any]) -> None:
    """Let the running hook or job check a client's write for hazards."""
    if (hook := CURRENT.get()) is not None:
        hook._check_request(name, arguments)


def child_environment(cause: Cause) -> dict[str, str]:
    return {**os.environ, **cause.to_environment()}


def from_environment() -> Cause | None:
    """Return the cause of the hook that started this process. An invalid value counts as unset."""
    try:
        cluster_id, correlation_id, causation_id, hops = json.loads(os.environ.get(VARIABLE, ""))
    except ValueError, TypeError:
        return None
    from tremula.values.arguments import is_count  # most programs never get here

    counts = [causation_id, hops]
    if not isinstance(correlation_id, str):
        counts.append(correlation_id)
    if not all(each is None or is_count(each) for each in counts):
        return None
    source = os.environ.get(SOURCE_VARIABLE)
    if not is_source(source):
        source = None
    return Cause(cluster_id, correlation_id, causation_id, hops, source)


class CausedTrace(list[Any]):
    """The trace of a request, whose unset fields come from a cause.

    The node and its cluster are known only when the request is sent.
    """

    def __init__(self, trace: list[Any] | None, cause: Cause) -> None:
        super().__init__(trace or [None] * 4)
        self._cause = cause

    def for_node(self, greeting: Mapping[str, Any]) -> list[Any]:
        """Return the items to send. Another cluster has other revisions and handlers, and gets only
        the hops."""
        cause = self._cause
        if cause.cluster_id != greeting.get("cluster_id"):
            cause = Cause(cause.cluster_id, None, None, cause.hops)
        defaults = [cause.correlation_id, cause.causation_id, cause.hops, None]
        items = [other if own is None else own for own, other in zip_longest(self, defaults)]
        if cause.source is not None:
            items[len(defaults) :] = [None, cause.source]  # it follows the namespace
        return items
