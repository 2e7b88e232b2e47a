"""Tests that a startup failure caused by the configuration names the key and exits with 2."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from cluster.core.config.startup_errors import UnusableResource, attribute_errors_to

FILE = """
[node]
name = "solo"
data_dir = "{data_dir}"

[listen]
peer = "127.0.0.1:1"
client = "127.0.0.1:2"
http = "{http}"
"""


def test_an_os_error_names_the_key() -> None:
    """The error is still an OSError, for callers that check `errno`."""
    with pytest.raises(UnusableResource) as raised, attribute_errors_to("listen", "client"):
        os.open("/nowhere/at/all", os.O_RDONLY)
    assert isinstance(raised.value, OSError)
    assert str(raised.value.problem) == "listen.client: No such file or directory"


def test_a_dns_outage_is_not_a_configuration_error() -> None:
    """The failure is temporary, so a supervisor may restart the node."""
    with pytest.raises(socket.gaierror), attribute_errors_to("listen", "client"):
        raise socket.gaierror(socket.EAI_AGAIN, "try again")


@pytest.fixture
def taken() -> Iterator[str]:
    """Yield an address that is already in use."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def _taken(folder: Path, address: str) -> tuple[str, str]:
    return FILE.format(data_dir="data", http=address), f"node.toml:9: listen.http: {address}"


def _no_folder(folder: Path, address: str) -> tuple[str, str]:
    (folder / "file").touch()
    text = FILE.format(data_dir="file/data", http="127.0.0.1:3")
    return text, f"node.toml:4: node.data_dir: cannot use the data directory {folder}/file/data"


def _no_certificate(folder: Path, address: str) -> tuple[str, str]:
    files = '[tls]\nca = "ca.crt"\ncertificate = "a.crt"\nkey = "a.key"'
    text = FILE.format(data_dir="data", http="127.0.0.1:3") + files
    return text, f"node.toml:11: tls.ca: {folder}/ca.crt: cannot be read"


@pytest.mark.slow
@pytest.mark.parametrize("case", [_taken, _no_folder, _no_certificate])
def test_a_failed_start_prints_one_line(
    case: Callable[[Path, str], tuple[str, str]], tmp_path: Path, taken: str
) -> None:
    """The message gives the file, line, key and system error, and never a traceback."""
    text, message = case(tmp_path, taken)
    (tmp_path / "node.toml").write_text(text)
    started = subprocess.run(
        [sys.executable, "-m", "cluster.cli", "node", "start", "--config", "node.toml"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert started.returncode == 2
    assert started.stderr.startswith(f"error: {message}")
    assert started.stderr.count("\n") == 1
