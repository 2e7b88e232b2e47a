"""Three NATS JetStream servers on loopback, with file storage and an fsync before each ack."""

import shutil
import time
from typing import Any

from benchmarks.peers.nats_wire import NatsConnection, NatsFailed
from benchmarks.peers.peer_cluster import HOST, READY_S, PeerCluster, PeerNotInstalled

STREAM = "bench"
SUBJECT = b"bench.events"
STREAM_BYTES_MAX = 4 << 30


class NatsNotFound(PeerNotInstalled):
    """The nats-server binary was not found."""

    def __str__(self) -> str:
        return (
            "no nats-server found. Take 2.12 or newer from its makers, at"
            " https://github.com/nats-io/nats-server/releases, and name it with --binary PATH"
        )


def find_nats(path: str | None) -> str:
    """Return the given nats-server binary, or the one in PATH."""
    found = shutil.which(path or "nats-server")
    if found is None:
        raise NatsNotFound
    return found


class NatsCluster(PeerCluster):
    """One stream with three replicas; "leader" is the leader of that stream."""

    name = "NATS"

    def arguments(self, member: int) -> list[str]:
        file = self._folder / f"m{member}.conf"
        routes = ", ".join(f"nats://{HOST}:{port}" for port in self._peer_ports)
        file.write_text(
            f"server_name: m{member}\n"
            f"listen: {HOST}:{self.client_ports[member]}\n"
            f"jetstream {{ store_dir: {str(self._folder / f'm{member}')!r}, sync_interval: always,"
            " max_file_store: 64G }\n"
            f"cluster {{ name: peers, listen: {HOST}:{self._peer_ports[member]},"
            f" routes: [{routes}] }}\n"
        )
        return ["--config", str(file)]

    def prepare(self) -> None:
        """Wait until JetStream is ready, then create the stream."""
        self.leader()
        connection = self.connect(0)
        try:
            self.create_stream(connection)
        finally:
            connection.close()
        self.leader()

    def create_stream(self, connection: NatsConnection) -> None:
        """Create the stream, allowing atomic batches if the server supports them (2.12)."""
        config: dict[str, Any] = {
            "name": STREAM,
            "subjects": ["bench.>"],
            "storage": "file",
            "num_replicas": len(self.client_ports),
            "max_bytes": STREAM_BYTES_MAX,
            "allow_atomic": self.has_atomic_batches,
        }
        deadline = time.monotonic() + READY_S
        while True:
            try:
                connection.request(f"$JS.API.STREAM.CREATE.{STREAM}", config)
                break
            except NatsFailed as error:
                # All members may respond before their leader has heard from each.
                if "no suitable peers" not in str(error) or time.monotonic() > deadline:
                    raise
                time.sleep(0.1)
        self._created = True

    _created = False

    @property
    def has_atomic_batches(self) -> bool:
        return tuple(int(part) for part in self.version.split(".")[:2]) >= (2, 12)

    def leader_now(self) -> int | None:
        """Return the stream's leader. Before it exists, return 0 once all members respond."""
        responses = [self._jetstream_info(member) for member in self.running()]
        if not all(responses):
            return None
        if not self._created:
            return 0
        groups = [response.get("cluster", {}) for response in responses]
        replicas = [replica for group in groups for replica in group.get("replicas", ())]
        leaders = {group.get("leader") for group in groups}
        if len(leaders) != 1 or None in leaders or not all(one.get("current") for one in replicas):
            return None
        return int(leaders.pop().removeprefix("m"))

    def connect(self, member: int) -> NatsConnection:
        return NatsConnection(HOST, self.client_ports[member])

    def _jetstream_info(self, member: int) -> dict[str, Any]:
        """Return a member's JetStream info, or {} if it does not respond."""
        try:
            connection = NatsConnection(HOST, self.client_ports[member], timeout_s=1.0)
        except OSError:
            return {}
        try:
            subject = f"$JS.API.STREAM.INFO.{STREAM}" if self._created else "$JS.API.INFO"
            response = connection.request(subject)
            self.version = connection.server_version
            return response
        except NatsFailed, OSError:
            return {}
        finally:
            connection.close()
