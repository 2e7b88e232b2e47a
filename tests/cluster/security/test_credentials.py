"""What a node notices about its own certificate."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from cluster.config import load
from cluster.findings import Finding
from cluster.security import certs
from cluster.security.credentials import Credentials
from cluster.security.identity import Kind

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
    certs.issue(folder, "a", kind=Kind.NODE, hosts=("127.0.0.1",), days=days, now=NOW)


class Node:
    """As much of a node as has a certificate, good for a hundred days; `day` is on its clock."""

    def __init__(self, folder: Path) -> None:
        self.day = 0
        (folder / "node.toml").write_text(FILE)
        certs.create_authority(folder, "test", NOW)
        _issue(folder, 100)
        self.credentials = Credentials(load(folder / "node.toml", {}), self._wall_ms)

    def _wall_ms(self) -> int:
        return int((NOW + timedelta(days=self.day)).timestamp() * 1000)

    def found(self, day: int) -> list[Finding]:
        """What it finds on that day."""
        self.day = day
        return list(self.credentials.findings())


@pytest.fixture
def node(tmp_path: Path) -> Node:
    """A node whose files lie in `tmp_path`."""
    return Node(tmp_path)


def test_a_node_says_in_time_when_its_certificate_ends(node: Node) -> None:
    """A month before it warns, and afterwards it is a problem."""
    found = [node.found(day)[0] for day in (1, 80, 101)]
    assert [finding.level for finding in found] == ["ok", "warning", "problem"]
    assert "a.crt expires in 19 days" in found[1].detail
    assert "certs issue" in found[1].remedy


def test_a_renewed_file_waits_for_a_restart(node: Node, tmp_path: Path) -> None:
    """Who has replaced the files hears that the node still uses the old ones."""
    for name in ("a.crt", "a.key"):
        (tmp_path / name).unlink()
    _issue(tmp_path, 800)
    assert node.found(80)[0].remedy.startswith("Restart the node")


def test_files_that_are_gone_are_a_problem_before_the_restart(node: Node, tmp_path: Path) -> None:
    """A node that would not start again says so while it runs."""
    (tmp_path / "a.key").unlink()
    levels = [(finding.level, "a.key" in finding.detail) for finding in node.found(1)]
    assert levels == [("ok", False), ("problem", True)]


def test_a_node_without_tls_has_nothing_to_say(tmp_path: Path) -> None:
    """No certificate, no finding, no context."""
    (tmp_path / "node.toml").write_text(FILE.partition("[tls]")[0])
    credentials = Credentials(load(tmp_path / "node.toml", {}), lambda: 0)
    assert (list(credentials.findings()), credentials.server) == ([], None)
