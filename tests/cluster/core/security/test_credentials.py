"""Tests for a node's findings about its own certificate."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from cluster.core.config import load
from cluster.core.security import certs
from cluster.core.security.credentials import Credentials
from cluster.core.system.findings import Finding
from tremula.net.identity import HolderKind

NOW = datetime.now(UTC)
FILE = """
[node]
name = "a"
data_dir = "data"
[tls]
ca = "ca.crt"
certificate = "a.crt"
key = "a.key"
"""


def _issue(folder: Path, days: int) -> None:
    certs.issue(folder, "a", kind=HolderKind.NODE, hosts=("127.0.0.1",), days=days, now=NOW)


class Node:
    """A minimal node with a certificate that is valid for 100 days; `day` sets its clock."""

    def __init__(self, folder: Path) -> None:
        self.day = 0
        (folder / "node.toml").write_text(FILE)
        certs.create_ca(folder, "test", NOW)
        _issue(folder, 100)
        self.credentials = Credentials(load(folder / "node.toml", {}), self._wall_ms)

    def _wall_ms(self) -> int:
        return int((NOW + timedelta(days=self.day)).timestamp() * 1000)

    def findings_on(self, day: int) -> list[Finding]:
        """Set the clock to `day` and return the findings."""
        self.day = day
        return list(self.credentials.findings())


@pytest.fixture
def node(tmp_path: Path) -> Node:
    """Return a node whose files are in `tmp_path`."""
    return Node(tmp_path)


def test_node_warns_before_its_certificate_expires(node: Node) -> None:
    """A certificate causes a warning in its last month and a problem once it has expired."""
    found = [node.findings_on(day)[0] for day in (1, 80, 101)]
    assert [finding.level for finding in found] == ["ok", "warning", "problem"]
    assert "a.crt expires in 19 days" in found[1].detail
    assert "certs renew" in found[1].remedy


def test_findings_follow_a_reload(node: Node, tmp_path: Path) -> None:
    """After the files are replaced and reloaded, the new expiry counts."""
    for name in ("a.crt", "a.key"):
        (tmp_path / name).unlink()
    _issue(tmp_path, 800)
    assert node.credentials.files is not None
    node.credentials.files.current()
    assert [finding.level for finding in node.findings_on(80)] == ["ok"]


def test_node_warns_before_its_ca_expires(node: Node) -> None:
    """A renewal does not help then."""
    assert "rotate-ca" in node.findings_on(certs.CA_DAYS - 5)[1].remedy


def test_missing_key_file_is_reported_before_a_restart(node: Node, tmp_path: Path) -> None:
    """A running node reports a missing key file, which would prevent its next start."""
    (tmp_path / "a.key").unlink()
    levels = [(finding.level, "a.key" in finding.detail) for finding in node.findings_on(1)]
    assert levels == [("ok", False), ("problem", True)]


def test_node_without_tls_has_no_findings(tmp_path: Path) -> None:
    """A node without TLS has no certificate findings and no server context."""
    (tmp_path / "node.toml").write_text(FILE.partition("[tls]")[0])
    credentials = Credentials(load(tmp_path / "node.toml", {}), lambda: 0)
    assert (list(credentials.findings()), credentials.server) == ([], None)
