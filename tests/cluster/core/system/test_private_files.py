"""Tests that data, keys and exports are accessible only to their owner, whatever the umask."""

import os
import re
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cluster.cli.dev.nodes import prepare
from cluster.cli.framework.dev_file import DevCluster, write_dev_file
from cluster.core.machine import state
from cluster.core.storage.datadir import DataDir
from tests.cluster.core.storage.member_storage import MemberStorage, add_free_pages
from tests.harness.cli_node import run, running_node
from tests.harness.paths import ROOT

WEBHOOK = """
[[hooks.handlers]]
name = "notify"
type = "webhook"
pattern = "never"
url = "http://127.0.0.1:9/"
token_file = "my token"
"""


@pytest.fixture(autouse=True)
def open_umask() -> Iterator[None]:
    """Set the umask to 0, so that it cannot mask a permissive mode."""
    previous = os.umask(0)
    yield
    assert os.umask(previous) == 0, "handlers inherit the umask"


def exposed(directory: Path) -> list[str]:
    """Return the names of everything below a directory that other users can access."""
    return sorted(path.name for path in directory.rglob("*") if path.stat().st_mode & 0o077)


def warnings(*arguments: str) -> list[dict[str, Any]]:
    """Return the permission findings of `cluster doctor`, which never make it fail."""
    result = run("doctor", "--json", *arguments)
    assert result.code == 0, result.out
    return [each for each in result.json["findings"] if each["check"] == "permissions"]


@pytest.mark.slow
def test_node_creates_only_private_files(tmp_path: Path) -> None:
    """Node files are private, including SQLite's, exports and those of `verify` and `recover`."""
    data = tmp_path / "data"
    with running_node(tmp_path) as endpoint:
        run("kv", "put", "k", "v", "-e", endpoint)
        files = {path.name for path in data.iterdir()}
        assert files >= {"state.db-wal", "state.db-shm", "raft.db-wal", "index.db-wal"}
        assert exposed(tmp_path) == ["node.toml"]
        assert warnings("-e", endpoint) == []
        for command in ("kv export --file", "event export --file", "kv import"):
            file = tmp_path / f"{command.split()[0]}.ndjson"
            assert run(*command.split(), str(file), "-e", endpoint).code == 0
    (data / "lock").unlink()
    for command in (["verify"], ["recover", "--yes"]):
        assert run("node", *command, "-c", str(tmp_path / "node.toml")).code == 0
    (data / "raft.db").unlink()
    DataDir.open(data, "solo", lambda: "uid").close()
    assert (data / "forgotten-1").is_dir()
    assert exposed(tmp_path) == ["node.toml"]


def test_snapshots_are_private_while_they_are_written(tmp_path: Path) -> None:
    """That holds for one that is prepared, and one that is received."""
    home = MemberStorage(tmp_path / "missing" / "a")
    add_free_pages(home)
    connection = home.storage.machine.connection
    seen: dict[str, int] = {}

    def check(*_: object) -> bool:
        seen.update({path.name: stat.S_IMODE(path.stat().st_mode) for path in tmp_path.glob("c*")})
        return True

    connection.exec_trace = check  # before each statement
    state.backup(connection, tmp_path / "copy")
    sink = home.storage.receive_snapshot()
    assert "copy" in seen
    assert {*seen.values()} == {0o600}
    assert exposed(tmp_path) == []
    sink.discard()
    home.close()


def test_the_files_of_cluster_dev_are_private_except_for_certificates(tmp_path: Path) -> None:
    """`cluster dev` creates only private files, except for certificates in a private directory."""
    prepare(tmp_path / ".tremula" / "dev", tls=True, hooks=None)
    write_dev_file(tmp_path / "state" / "dev.json", DevCluster(1, "", [], []))
    assert exposed(tmp_path) == ["a.crt", "b.crt", "c.crt", "ca.crt", "dev.crt"]


@pytest.mark.slow
def test_doctor_reports_exposed_files_with_working_fixes(tmp_path: Path) -> None:
    """The node leaves existing modes unchanged, and `doctor` prints commands that fix them."""
    (tmp_path / "data").mkdir(0o755)
    (tmp_path / "my token").write_text("secret")
    with running_node(tmp_path, WEBHOOK) as endpoint:
        assert exposed(tmp_path) == ["data", "my token", "node.toml"]
        token = tmp_path / "cli.token"
        token.write_text((tmp_path / "data" / "operator-token").read_text())
        arguments = ("-e", endpoint, "--token-file", str(token))
        found = warnings(*arguments)
        assert [each["level"] for each in found] == ["warning"] * 3
        for each in found:
            subprocess.run(["sh", "-c", each["remedy"]], check=True)
        assert warnings(*arguments) == []
        assert exposed(tmp_path) == ["node.toml"]


@pytest.mark.slow
def test_no_code_creates_files_with_the_default_mode() -> None:
    """Code in `cluster/` creates files only through `cluster/core/system/private_files.py`."""
    creates = re.compile(
        r"""\.(mkdir|touch|write_text|write_bytes)\(|makedirs\(|umask\("""
        r"""|\bopen\((?![^\n]*opener=)([^\n]*, )?"[wxa]b?\""""
    )
    found = {
        path.relative_to(ROOT).as_posix()
        for package in ("cluster", "tremula")
        for path in (ROOT / package).rglob("*.py")
        if creates.search(path.read_text())
    }
    special_files = {"cluster/gateway/__main__.py", "cluster/cli/__init__.py"}  # /proc, /dev/null
    special_files |= {"tremula/runtime/runner/runner.py"}  # /proc
    special_files |= {"tremula/testing/local_cluster.py"}  # in a private temporary directory
    special_files |= {"tremula/worker/restarts.py"}  # with an explicit mode
    special_files |= {"tremula/runtime/loading/saved_code.py"}  # an open descriptor
    assert found == {"cluster/core/system/private_files.py", *special_files}
