"""The NATS JetStream benchmarks."""

import itertools
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from benchmarks.peers import nats_workloads as workloads
from benchmarks.peers.nats_cluster import STREAM, SUBJECT, NatsCluster
from benchmarks.peers.nats_wire import NatsConnection, NatsFailed
from benchmarks.peers.rows import Row, Workload, measure

WARM_UP_S = 0.5
DELIVERY_RATE = 200
CONSUMERS = 3
EVENTS = 120_000
"""The size of the backlog in the consumer workloads, if they last a second or more."""
TRIES, PAUSE_S = 10, 0.5


class NatsBench:
    """The NATS workloads.

    Publishers connect to the stream's leader and consumers to their consumer's leader, which is the
    fastest case for NATS.
    """

    def __init__(self, cluster: NatsCluster, seconds: float) -> None:
        self._cluster = cluster
        self._seconds = seconds
        self._events = EVENTS // 10 if seconds < 1 else EVENTS
        self._names = (f"c{number}" for number in itertools.count(1))
        single, pipelined = workloads.single(SUBJECT), workloads.pipelined(SUBJECT)
        atomic = workloads.atomic(SUBJECT)
        self.workloads: dict[str, Workload] = {
            "publish-1": self._publish(1, 1, single),
            "publish-64-on-1": self._publish(1, 64, single),
            "publish-64-on-8": self._publish(8, 64, single),
            "pipe100-16-on-1": self._publish(1, 16, pipelined, workloads.BATCH),
            "atomic100-16-on-1": self._publish(1, 16, atomic, workloads.BATCH),
            "deliver-200-per-s": self._deliver,
            "partitioned-3": self._partitioned,
            "competing-3": self._competing,
        }

    def fill(self) -> None:
        """Do nothing: a stream needs no initial data."""

    def _publish(
        self, connections: int, in_flight: int, shape: workloads.PublishShape, weight: int = 1
    ) -> Workload:
        def run() -> Row:
            leader = self._cluster.leader()
            with self._connected(leader, connections) as opened:
                workloads.closed_loop(opened, in_flight, shape, WARM_UP_S)
                return measure(
                    self._cluster,
                    lambda: workloads.closed_loop(opened, in_flight, shape, self._seconds),
                    weight,
                )

        return run

    def _deliver(self) -> Row:
        """Measure latency to an ordered consumer: pushed, in order, without acknowledgements."""
        leader = self._cluster.leader()
        subject = b"bench.deliver"
        with self._connected(leader, 2) as (publisher, consumer):
            inbox = consumer.inbox + b".deliver"
            consumer.subscribe(inbox)
            config = {"deliver_subject": inbox.decode(), "ack_policy": "none", "num_replicas": 1}
            config |= {"mem_storage": True, "deliver_policy": "new"}
            ordered, _ = self._consumer(config, subject.decode())
            try:
                return measure(
                    self._cluster,
                    lambda: workloads.delivery_latency(
                        publisher, consumer, subject, DELIVERY_RATE, self._seconds
                    ),
                )
            finally:
                self._delete(ordered)

    def _partitioned(self) -> Row:
        """Measure consumption with one durable consumer per member and subject.

        Each member acknowledges the newest message of a read, which covers all earlier ones.
        """
        subjects = [f"bench.part.{part}" for part in range(CONSUMERS)]
        config = {"ack_policy": "all", "max_ack_pending": -1}
        return self._consume(subjects, [(config, one) for one in subjects])

    def _competing(self) -> Row:
        """Measure three clients that share one consumer and acknowledge every message."""
        config = {"ack_policy": "explicit", "max_ack_pending": CONSUMERS * workloads.PULL * 2}
        return self._consume(["bench.jobs"], [(config, "bench.jobs")])

    def _consume(self, subjects: list[str], consumers: list[tuple[Any, str]]) -> Row:
        """Fill the subjects, then drain them with three clients."""
        leader = self._cluster.leader()
        with self._connected(leader, 1) as (connection,):
            for subject in subjects:
                connection.request(f"$JS.API.STREAM.PURGE.{STREAM}", {"filter": subject})
            workloads.fill(connection, [one.encode() for one in subjects], self._events)
        created = [
            self._consumer({"durable_name": "", **one}, subject) for one, subject in consumers
        ]
        every = len(created) == 1
        pullers: list[workloads.Puller] = []
        try:
            for turn in range(CONSUMERS):
                consumer, at = created[turn % len(created)]
                pullers.append(workloads.Puller(self._cluster.connect(at), STREAM, consumer, every))
            return measure(
                self._cluster, lambda: workloads.consume(pullers, self._events, self._seconds)
            )
        finally:
            for puller in pullers:
                puller.connection.close()
            for consumer, _ in created:
                self._delete(consumer)

    def _consumer(self, config: dict[str, Any], subject: str) -> tuple[str, int]:
        """Create a consumer, and return its name and the member that leads it."""
        name = next(self._names)
        config = {"filter_subject": subject, **config}
        if "durable_name" in config:
            config["durable_name"] = name
        else:
            config["name"] = name
        request = {"stream_name": STREAM, "config": config, "action": "create"}
        response = self._request(f"$JS.API.CONSUMER.CREATE.{STREAM}.{name}.{subject}", request)
        return name, int(response["cluster"]["leader"].removeprefix("m"))

    def _request(self, subject: str, request: dict[str, Any]) -> Any:
        """Send an API request with retries: a server is briefly unavailable after a pause."""
        for _ in range(TRIES - 1):
            with self._connected(self._cluster.leader(), 1) as (connection,):
                try:
                    return connection.request(subject, request)
                except NatsFailed:
                    time.sleep(PAUSE_S)
        with self._connected(self._cluster.leader(), 1) as (connection,):
            return connection.request(subject, request)

    def _delete(self, name: str) -> None:
        with self._connected(self._cluster.leader(), 1) as (connection,):
            connection.request(f"$JS.API.CONSUMER.DELETE.{STREAM}.{name}")

    @contextmanager
    def _connected(self, member: int, count: int) -> Iterator[list[NatsConnection]]:
        connections = [self._cluster.connect(member) for _ in range(count)]
        try:
            yield connections
        finally:
            for connection in connections:
                connection.close()
