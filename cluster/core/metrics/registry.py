"""The Prometheus registry of one node, which /metrics serves.

Rare events are counted here (`metrics.refused_connections.labels(...).inc()`). On hot paths, the
owner keeps a plain integer that is sampled at each scrape: `metrics.sample("tremula_raft_term",
lambda: {(): engine.term})`. Labels are bounded by the configuration (peers, handlers, groups) or by
the code (operations, reasons). A key or a topic is never a label.
"""

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import cache
from itertools import accumulate
from typing import Any, NamedTuple

import trio
from prometheus_client import CollectorRegistry, Counter, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from tremula.requests.features import load_plugins


class Counts(NamedTuple):
    """The data of a histogram. `counts` has one more item than `bounds`."""

    bounds: Sequence[float]
    counts: Sequence[int]
    sum: float


Values = Mapping[tuple[str, ...], float]
Samples = Mapping[tuple[str, ...], float | Counts]

_SAMPLES_PER_STEP = 500  # about 10 ms
# From an fsync on a disk with a write cache (50 us) to a handler's timeout (10 s).
SECONDS_BUCKETS = (
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 10.0,
)  # fmt: skip


class Sampled(NamedTuple):
    """A metric whose value its owner keeps; it is a counter if its name ends in `_total`."""

    help: str
    labels: tuple[str, ...] = ()
    is_summed: bool = False  # collected samples with the same labels; otherwise the maximum
    is_histogram: bool = False  # its values are `Counts`


CORE_METRICS: Mapping[str, Sampled] = {
    "tremula_build_info": Sampled("Always 1; the version is in the label.", ("version",)),
    # Raft
    "tremula_raft_term": Sampled("Current term."),
    "tremula_raft_is_leader": Sampled("1 while this node leads, else 0."),
    "tremula_raft_is_voter": Sampled("1 when this node votes, 0 when it is a learner."),
    "tremula_raft_commit_index": Sampled("Highest log index known to be committed."),
    "tremula_raft_applied_index": Sampled("Highest log index applied to the state."),
    "tremula_raft_log_entries": Sampled("Entries kept in the Raft log."),
    "tremula_raft_log_bytes": Sampled("Bytes of the entries kept in the Raft log."),
    "tremula_raft_leader_changes_total": Sampled("Leaders seen after the first."),
    "tremula_raft_snapshots_total": Sampled(
        "Snapshots by direction: sent or installed.", ("direction",)
    ),
    "tremula_raft_peer_connected": Sampled("1 while a session with the peer is open.", ("peer",)),
    "tremula_raft_peer_lag_entries": Sampled(
        "On the leader: entries the peer has not confirmed.", ("peer",)
    ),
    # State machine and key-value store
    "tremula_operations_total": Sampled(
        "Operations applied, by name and outcome: done or rejected.", ("operation", "outcome")
    ),
    "tremula_duplicates_total": Sampled(
        "Retried operations answered from the retry window instead of applied again."
    ),
    "tremula_sessions": Sampled("Client sessions in the retry window."),
    "tremula_revision": Sampled("Revision of the newest event."),
    "tremula_requests_waiting": Sampled(
        "Requests that wait for a reply, or whose reply has not been fetched."
    ),
    "tremula_replies_bytes": Sampled("Bytes of replies not fetched yet."),
    "tremula_state_bytes": Sampled("Size of state.db without its write-ahead file."),
    "tremula_state_free_bytes": Sampled("Bytes inside state.db that are free for reuse."),
    "tremula_checkpoint_blocked_seconds": Sampled(
        "How long another program's query has blocked the checkpoints of a database, or 0.",
        ("file",),
    ),
    "tremula_disk_free_bytes": Sampled("Free bytes on the disk of the data directory."),
    "tremula_disk_reserve_bytes": Sampled(
        "Bytes to keep free on that disk. With less, the node is low on disk space."
    ),
    "tremula_disk_refuses_writes": Sampled(
        "1 while writes are refused because no majority of the nodes has enough disk space."
    ),
    "tremula_kv_reads_total": Sampled(
        "Reads served by this node: linearizable or local.", ("level",)
    ),
    # Event log
    "tremula_log_first_revision": Sampled("Oldest revision that is still retained."),
    "tremula_log_lost_groups": Sampled(
        "Protected groups that lost unread events to the cap and have not caught up."
    ),
    "tremula_log_subscriptions": Sampled("Open subscriptions on this node."),
    "tremula_log_events_delivered_total": Sampled("Events sent to subscribers."),
    "tremula_event_index_lag_events": Sampled("Events that are not in the event index yet."),
    "tremula_event_index_rebuilds_total": Sampled(
        "Times the event index was discarded and rebuilt."
    ),
    # Consumer groups
    "tremula_group_members": Sampled("Members of the group.", ("group",)),
    "tremula_group_partitions_owned": Sampled(
        "Partitions of the group that this node owns.", ("group",)
    ),
    "tremula_group_lag_events": Sampled(
        "Events that the group has yet to finish. For a queue, its ready and held jobs.",
        ("group",),
    ),
    "tremula_group_dead_letters": Sampled("Dead letters kept for the group.", ("group",)),
    "tremula_group_in_flight": Sampled(
        "Events leased to members of a competing group.", ("group",)
    ),
    "tremula_group_waiting": Sampled(
        "Events of a competing group that wait for redelivery.", ("group",)
    ),
    "tremula_group_oldest_seconds": Sampled(
        "Age of the group's oldest unprocessed event, or 0 if there is none.", ("group",)
    ),
    "tremula_group_completed_total": Sampled(
        "Events processed since the group was defined.", ("group",)
    ),
    "tremula_group_lost_total": Sampled(
        "Events that retention removed before the group had read them.", ("group",)
    ),
    "tremula_group_paused": Sampled("1 while the group is paused, or held.", ("group",)),
    "tremula_group_asleep": Sampled(
        "1 while the group of an idle webhook sleeps, and so needs no members.", ("group",)
    ),
    # Handlers
    "tremula_handler_attempts_total": Sampled(
        "Attempts ended on this node, by outcome: done, failed, timed_out, crashed or cancelled.",
        ("handler", "outcome"),
    ),
    "tremula_handler_attempt_seconds": Sampled(
        "Duration of finished attempts.", ("handler",), is_histogram=True
    ),
    "tremula_handler_retries_total": Sampled("Attempts that followed a failed one.", ("handler",)),
    "tremula_handler_events_total": Sampled(
        "Events finished on this node, by outcome: completed (includes skipped and coalesced), "
        "skipped, dead_letter, filtered (the condition is false) or coalesced (replaced by a newer "
        "event).",
        ("handler", "outcome"),
    ),
    "tremula_handler_in_flight": Sampled("Attempts running now.", ("handler",)),
    "tremula_handler_in_hand": Sampled(
        "Events that have been read and are running or waiting.", ("handler",)
    ),
    "tremula_handler_lag_events": Sampled(
        "Events that the handler has yet to finish, including those that became jobs.",
        ("handler",),
    ),
    "tremula_handler_partitions": Sampled(
        "Partitions of the handler that this node works on.", ("handler",)
    ),
    "tremula_handler_checkpoints_total": Sampled(
        "Checkpoints sent, by outcome: accepted, fenced or refused.", ("handler", "outcome")
    ),
    "tremula_handler_conflicts_total": Sampled(
        "Times that an event or a job ran again because of another writer.", ("handler",)
    ),
    "tremula_handler_effects_refused_total": Sampled(
        "Events whose effects were rejected.", ("handler",)
    ),
    "tremula_handler_parked_total": Sampled(
        "Times that reading a partition paused because of too many unfinished events.", ("handler",)
    ),
    "tremula_handler_lost_events_total": Sampled(
        "Events that retention removed before the handler had read them. Must stay 0.", ("handler",)
    ),
    "tremula_handler_filter_failures_total": Sampled(
        "Times that the handler's condition could not be evaluated.", ("handler",)
    ),
    "tremula_handler_held_total": Sampled(
        "Attempts that were delayed, by reason: throttle, rate_limit or after.",
        ("handler", "reason"),
    ),
    "tremula_handler_batches_total": Sampled(
        "Batch attempts, by outcome: whole, or split into single events after a failure.",
        ("handler", "outcome"),
    ),
    "tremula_handler_batched_events_total": Sampled("Events in batch attempts.", ("handler",)),
    "tremula_handler_breaker_opened_total": Sampled(
        "Times that the handler's breaker opened on this node.", ("handler",)
    ),
    "tremula_handler_problem": Sampled(
        "1 while the handler has a problem on this node.", ("handler",)
    ),
    "tremula_handler_host_restarts_total": Sampled(
        "Times the handler host was started again after it died or was killed."
    ),
    "tremula_handler_strays_total": Sampled(
        "Orphaned processes of handlers, outside their process group, that were killed."
    ),
    "tremula_gateway_up": Sampled(
        "1 while this node's gateway is serving. Absent without [gateway]."
    ),
    "tremula_gateway_restarts_total": Sampled("Times the gateway was restarted."),
    "tremula_gateway_faults_total": Sampled("HTTP requests that failed because of a gateway bug."),
    "tremula_log_lines_lost_total": Sampled(
        "Lines of the node's log that could not be written: no reader, or a full disk."
    ),
    "tremula_digest_mismatches_total": Sampled(
        "Times this node's state differed from that of a peer. Must stay 0."
    ),
    "tremula_digest_peer_mismatches_total": Sampled(
        "State mismatches by peer. The peer that most nodes report has the wrong state.", ("peer",)
    ),
    "tremula_state_damaged": Sampled(
        "1 while the node's state waits for a repair, or differs and no majority decides."
    ),
    "tremula_state_recent_repairs": Sampled("Repairs of this node's state in the last 24 hours."),
    "tremula_state_check_age_seconds": Sampled(
        "Time within which a majority has confirmed all stored data. Absent until it first has."
    ),
    # Ports
    "tremula_certificate_ends_seconds": Sampled(
        "Unix time at which the node's certificate expires. Absent without TLS."
    ),
    "tremula_certificate_reload_failing": Sampled(
        "1 while the node cannot use its changed TLS files and keeps the previous ones."
    ),
    "tremula_connections": Sampled("Open connections, by port.", ("port",)),
    "tremula_client_port_total": Sampled(
        "Events on the client port: timeouts, violations (of the protocol), faults (bugs in "
        "Tremula) and stalls (reading from a client paused because it had too much pending).",
        ("event",),
    ),
    "tremula_limit_hits_total": Sampled(
        "Requests and clients that this node refused because of a limit, by the limit or queue "
        "that the error names, or by the request for a cluster-wide limit.",
        ("limit",),
    ),
}


@cache
def sampled_metrics() -> Mapping[str, Sampled]:
    """Return the sampled metrics of the core and of the features, by name."""
    tables = CORE_METRICS, *(plugin.metrics for plugin in load_plugins("node_plugin"))
    return {name: sampled for table in tables for name, sampled in table.items()}


class NodeMetrics(Collector):
    """The registry of one node and its metrics."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry(auto_describe=False)
        self._sources: dict[str, Callable[[], Samples]] = {}
        self.registry.register(self)
        # Bound once, here: `labels(...)` is a lock and a dictionary, too slow for once per step.
        self.raft_fsync_seconds = self._histogram(
            "tremula_raft_fsync_seconds", "One commit of the Raft log, with its fsync."
        )
        self.raft_tick_seconds = self._histogram(
            "tremula_raft_tick_seconds", "One step of the engine, from receiving to responding."
        )
        self.apply_seconds = self._histogram(
            "tremula_apply_seconds",
            "Applying one entry to state.db, without the shared commit.",
        )
        self.entry_operations = self._histogram(
            "tremula_raft_entry_operations",
            "Operations that one Raft entry carried.",
            (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024),
        )
        self.refused_connections = Counter(
            "tremula_strangers_total",
            "Connections refused before or during the handshake, by port and reason.",
            ("port", "reason"),
            registry=self.registry,
        )
        self._refusal_sources: list[
            tuple[str, Callable[[], Mapping[str, int]], dict[str, int]]
        ] = []
        self.refreshers: list[Callable[[], Awaitable[None]]] = []  # awaited before each scrape
        self._scraping = trio.Lock()

    def add_refusal_source(self, port: str, counts: Callable[[], Mapping[str, int]]) -> None:
        """Add the connections that a port has refused, by reason, to the counter at each scrape."""
        self._refusal_sources.append((port, counts, {}))

    def sample(self, name: str, values: Callable[[], Samples]) -> None:
        """Call `values` at each scrape to get the metric `name`, as label values -> number."""
        if name not in sampled_metrics():
            raise KeyError(f"{name} is declared neither by the registry nor by a node plugin")
        self._sources[name] = values

    def collect(self) -> Iterator[Metric]:
        """Yield the sampled metrics."""
        for name, values in list(self._sources.items()):
            yield _family(name, values())

    async def render(self) -> bytes:
        """Return all metrics in the text format of Prometheus. Other tasks run between metrics."""
        async with self._scraping:  # so that scrapes occupy at most one thread
            for refresh in self.refreshers:
                await refresh()
        for port, counts, seen in self._refusal_sources:
            for reason, count in counts().items():
                self.refused_connections.labels(port, reason).inc(count - seen.get(reason, 0))
                seen[reason] = count
        parts = []
        for family in self.registry.collect():
            samples = family.samples
            for first in range(0, len(samples) or 1, _SAMPLES_PER_STEP):
                family.samples = samples[first : first + _SAMPLES_PER_STEP]
                text = generate_latest(_Collected(family))
                parts.append(text.split(b"\n", 2)[2] if first else text)  # HELP and TYPE only once
                await trio.lowlevel.checkpoint()
        return b"".join(parts)

    def _histogram(
        self, name: str, text: str, bounds: tuple[float, ...] = SECONDS_BUCKETS
    ) -> Distribution:
        distribution = Distribution(name, text, bounds)
        self.registry.register(distribution)
        return distribution


class Distribution(Collector):
    """A histogram for a single thread.

    The library's own takes a lock for each bucket and for the sum, which cost a twentieth of a
    node's time at three observations per step.
    """

    def __init__(self, name: str, text: str, bounds: tuple[float, ...]) -> None:
        self._name = name
        self._text = text
        self._bounds = bounds
        self._counts = [0] * (len(bounds) + 1)
        self._sum = 0.0

    def observe(self, value: float) -> None:
        """Count one value. Hot path."""
        self._counts[bisect_left(self._bounds, value)] += 1
        self._sum += value

    def collect(self) -> Iterator[Metric]:
        family = HistogramMetricFamily(self._name, self._text)
        _add(family, (), Counts(self._bounds, self._counts, self._sum))
        yield family


def _family(name: str, values: Mapping[tuple[str, ...], Any]) -> Metric:
    sampled = sampled_metrics()[name]
    if sampled.is_histogram:
        histogram = HistogramMetricFamily(name, sampled.help, labels=sampled.labels)
        for labels, counts in values.items():
            _add(histogram, labels, counts)
        return histogram
    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family = kind(name, sampled.help, labels=sampled.labels)
    for labels, value in values.items():
        family.add_metric(labels, value)
    return family


def _add(family: HistogramMetricFamily, labels: Sequence[str], counts: Counts) -> None:
    bounds = (*(str(float(bound)) for bound in counts.bounds), "+Inf")
    family.add_metric(labels, list(zip(bounds, accumulate(counts.counts), strict=True)), counts.sum)


class _Collected(Collector):
    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterator[Metric]:
        yield self._family
