"""Chains of causes: where they start, and how long they may be (docs/adr/0083-loops.md).

A handler's effects emit events, which may trigger further handlers. Each event names the one that
caused it, and counts its *hops*: the handlers that have run since the chain began. A write beyond
the hop limit is rejected, which ends an endless loop. The error names the handlers that repeat.

The *source* of a write is the handler, job or group that made it. A handler may declare a higher
limit for its own writes. A long delay, or the retry of a dead letter, starts a new chain.

`ChainReader` follows the causes of the current write back through the log, and checks the limit.
`meta_after` and `restart_job` reset the count. The cause, the hop count and the source are stored
in an event's metadata, its *meta*.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from pubsub.apply import Apply
from tremula.events import sources
from tremula.events.addressing import KEY_CHANGES
from tremula.events.event import (
    JOB_SUBMITTED,
    SYSTEM_TOPICS,
    JobData,
    Meta,
    compress_meta,
    expand_meta,
)
from tremula.events.key_changes import KEY_CHANGED, KeyChange
from tremula.limits.events import EFFECT_HOPS_MAX, NEW_CHAIN_DELAY_MS_MIN
from tremula.values.arguments import is_count
from tremula.values.rejection import Rejection

SINCE: Final = sources.SINCE
"""The entry version with declared hop limits, and with new chains after redrives and delays."""
# These two affect the replicated state, so they must be the same on all nodes.
_ANCESTORS_MAX: Final = 48  # a hop may take several events, as for a job
NAMES_MAX: Final = 8  # how many handlers an error names


class Ancestor(NamedTuple):
    """An event in a chain of causes."""

    revision: int
    write: int  # its revision or, if it copies a key change for a hook, that change's revision
    topic: str
    key: str | None  # only of a key change
    job_name: str | None  # only of a submission
    cause: object
    hops: int
    source: str | None


class ChainReader:
    """Reads the chain of the current operation, with a cache for one log entry."""

    def __init__(self, apply: Apply) -> None:
        self._apply = apply
        self._log_index = 0  # of the entry for which the caches hold
        self._known: dict[int, Ancestor | None] = {}
        self._limits: dict[str, int] = {}

    def ancestors(self) -> Iterator[Ancestor]:
        """Yield the retained causes of the current operation, from the newest."""
        self._drop_stale()
        _, _, first, hops, _ = expand_meta(self._apply.meta)
        cause: object = first
        before = self._apply.base_revision + 1
        for _ in range(_ANCESTORS_MAX):
            if not (isinstance(cause, int) and is_count(cause) and cause < before):
                return
            if cause not in self._known:
                self._known[cause] = self._load(cause)
            ancestor = self._known[cause]
            if ancestor is None:
                return
            is_of_earlier_chain = hops == 0 or ancestor.hops > hops
            if is_of_earlier_chain and self._apply.version >= SINCE:
                return
            yield ancestor
            before = cause
            cause = ancestor.cause
            hops = ancestor.hops

    def hop_limit(self, source: str | None) -> int:
        """Return the limit that a source has declared, or the default."""
        if source is None or not source.startswith(sources.HOOK):
            return EFFECT_HOPS_MAX
        self._drop_stale()
        if source not in self._limits:
            self._limits[source] = self._apply.hop_limit(sources.name_in(source))
        return self._limits[source]

    def has_raised_limit(self, source: str | None) -> bool:
        return self.hop_limit(source) > EFFECT_HOPS_MAX

    def check_hops(self) -> Rejection | None:
        """Reject the current operation if its chain is too long for its source."""
        _, _, _, hops, _ = expand_meta(self._apply.meta)
        if hops <= EFFECT_HOPS_MAX:
            return None
        source = sources.in_meta(self._apply.meta)
        limit = self.hop_limit(source)
        if hops <= limit:
            return None
        if not self.has_raised_limit(source) and self._follows_raised_limit(hops):
            return None
        detail = f"a chain of more than {limit} effects"
        loop = self._describe_loop(source)
        return Rejection("hops_exceeded", detail if loop is None else f"{detail}: {loop}")

    def _follows_raised_limit(self, hops: int) -> bool:
        """Return whether a recent cause was written by a handler with a raised limit.

        Other handlers count their hops from that write, so that they can react to a long chain.
        """
        return any(
            hops - each.hops <= EFFECT_HOPS_MAX and self.has_raised_limit(each.source)
            for each in self.ancestors()
        )

    def _describe_loop(self, source: str | None) -> str | None:
        """Name the handlers that repeat in the chain, or return None if none does."""
        ancestors = [each for each in self.ancestors() if each.job_name is None]
        writers = [source, *(each.source for each in ancestors)]
        repeated = [sources.name_in(each) for each in writers if each and writers.count(each) > 1]
        return name_loop(repeated, subject_of(ancestors[0])) if repeated else None

    def _drop_stale(self) -> None:
        if self._log_index != self._apply.log_index:
            self._log_index = self._apply.log_index
            self._known.clear()
            self._limits.clear()

    def _load(self, revision: int) -> Ancestor | None:
        event = self._apply.event_at(revision)
        if event is None:
            return None
        is_job = event.topic == SYSTEM_TOPICS[JOB_SUBMITTED]
        return Ancestor(
            revision=revision,
            write=KeyChange.of(event.data).revision if event.topic == KEY_CHANGED else revision,
            topic=event.topic,
            key=event.key if event.topic in (*KEY_CHANGES, KEY_CHANGED) else None,
            job_name=event.data[JobData.NAME] if is_job else None,
            cause=event.causation_id,
            hops=event.hops,
            source=sources.in_meta(self._apply.meta_at(revision)),
        )


def subject_of(event: Ancestor) -> str:
    return f'topic "{event.topic}"' if event.key is None else f'key "{event.key}"'


def name_loop(handlers: Iterable[str], subject: str) -> str:
    names = ", ".join(f'"{name}"' for name in sorted(set(handlers))[:NAMES_MAX])
    return f"a loop of {names or 'handlers'} on {subject}"


def meta_after(apply: Apply, delay_ms: int) -> Meta | None:
    """Return the meta of an event or job that the current operation delays by `delay_ms`."""
    if delay_ms < NEW_CHAIN_DELAY_MS_MIN or apply.version < SINCE:
        return apply.meta
    actor, correlation_id, cause, hops, traceparent = expand_meta(apply.meta)
    if cause is None and hops == 1:  # this marks the jobs of a schedule (`Apply.job_ended`)
        return apply.meta
    return compress_meta(actor, correlation_id, cause, 0, traceparent, sources.in_meta(apply.meta))


def restart_job(apply: Apply, job_id: int) -> None:
    """Let the further writes of a job start a new chain. A scheduled job keeps its one hop."""
    if apply.version >= SINCE:
        apply.connection.execute("UPDATE jobs SET hops = 0 WHERE id = ? AND hops > 1", (job_id,))
