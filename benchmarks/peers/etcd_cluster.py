"""Three etcd processes on loopback, with their default settings: fsync on, snapshots on."""

import shutil

from benchmarks.peers import etcd_messages
from benchmarks.peers.grpc_wire import CallFailed, GrpcConnection
from benchmarks.peers.peer_cluster import PeerCluster, PeerNotInstalled


class EtcdNotFound(PeerNotInstalled):
    """The etcd binary was not found."""

    def __str__(self) -> str:
        return (
            "no etcd found. Install one:  apt install etcd-server,  or  micromamba create -p FOLDER"
            " -c conda-forge etcd;  or name a binary with --binary PATH"
        )


def find_etcd(path: str | None) -> str:
    """Return the given etcd binary, or the one in PATH."""
    found = shutil.which(path or "etcd")
    if found is None:
        raise EtcdNotFound
    return found


class EtcdCluster(PeerCluster):
    """An etcd cluster with default settings."""

    name = "etcd"

    def arguments(self, member: int) -> list[str]:
        peers = zip(self.hosts, self._peer_ports, strict=True)
        urls = [f"http://{host}:{port}" for host, port in peers]
        client = f"http://{self.hosts[member]}:{self.client_ports[member]}"
        known = self._folder / f"m{member}" / "member"
        settings = {
            "name": f"m{member}",
            "data-dir": str(self._folder / f"m{member}"),
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": urls[member],
            "initial-advertise-peer-urls": urls[member],
            "initial-cluster": ",".join(f"m{i}={url}" for i, url in enumerate(urls)),
            "initial-cluster-state": "existing" if known.exists() else "new",
            "log-level": "error",
        }
        return [f"--{name}={value}" for name, value in settings.items()]

    def leader_now(self) -> int | None:
        statuses = {member: self._status(member) for member in self.running()}
        leaders = [
            m for m, status in statuses.items() if status and etcd_messages.is_leader(status)
        ]
        if len(leaders) == 1 and all(statuses.values()):
            self.version = etcd_messages.version(statuses[leaders[0]])
            return leaders[0]
        return None

    def connect(self, member: int) -> GrpcConnection:
        return GrpcConnection(self.hosts[member], self.client_ports[member])

    def _status(self, member: int) -> bytes:
        try:
            connection = GrpcConnection(
                self.hosts[member], self.client_ports[member], timeout_s=1.0
            )
        except OSError:
            return b""
        try:
            return connection.request(etcd_messages.STATUS, b"")
        except CallFailed, OSError:
            return b""
        finally:
            connection.close()
