"""Tests that a startup failure names the key, and exits with 2 unless it is temporary."""

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib.resources import files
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


@pytest.mark.parametrize("code", [socket.EAI_AGAIN, socket.EAI_NONAME])
def test_a_name_that_does_not_resolve_is_temporary(code: int) -> None:
    """A container's name, for example, is published only after it has started."""
    with pytest.raises(UnusableResource) as raised, attribute_errors_to("listen", "client"):
        raise socket.gaierror(code, "not known")
    assert raised.value.is_temporary


def test_the_unit_restarts_after_every_failure() -> None:
    """No exit code shows that the cause will last: a missing certificate may be written later."""
    unit = files("cluster.cli.deployment").joinpath("tremula.service").read_text().splitlines()
    assert {"Restart=on-failure", "StartLimitIntervalSec=0"} <= set(unit)
    assert not any(line.startswith("RestartPreventExitStatus") for line in unit)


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
    tls = '[tls]\nca = "ca.crt"\ncertificate = "a.crt"\nkey = "a.key"'
    text = FILE.format(data_dir="data", http="127.0.0.1:3") + tls
    return text, f"node.toml:11: tls.ca: {folder}/ca.crt: cannot be read"


@pytest.mark.slow
@pytest.mark.parametrize("case", [_taken, _no_folder, _no_certificate])
def test_a_failed_start_prints_one_line(
    case: Callable[[Path, str], tuple[str, str]], tmp_path: Path, taken: str
) -> None:
    """The message gives the file, line, key and system error, and never a traceback."""
    text, message = case(tmp_path, taken)
    started = _start(tmp_path, text)
    assert started.returncode == 2
    assert started.stderr.startswith(f"error: {message}")
    assert started.stderr.count("\n") == 1


@pytest.mark.slow
def test_an_address_that_is_not_there_yet_is_no_configuration_error(tmp_path: Path) -> None:
    """The exit code is 1, after which every systemd unit restarts the node."""
    text = FILE.format(data_dir="data", http="192.0.2.1:3")  # reserved for documentation
    started = _start(tmp_path, text.replace("[listen]", "[tls]\ninsecure = true\n[listen]"))
    assert started.returncode == 1
    assert "listen.http: 192.0.2.1:3: " in started.stderr


@pytest.mark.slow
def test_a_failing_file_is_no_configuration_error(tmp_path: Path) -> None:
    """An error of a file in the data directory is not blamed on the command line."""
    (tmp_path / "data" / "identity.json").mkdir(parents=True)
    started = _start(tmp_path, FILE.format(data_dir="data", http="127.0.0.1:3"))
    assert started.returncode == 1
    assert "identity.json" in started.stderr
    assert "Traceback" not in started.stderr


def _start(folder: Path, text: str) -> subprocess.CompletedProcess[str]:
    (folder / "node.toml").write_text(text)
    return subprocess.run(
        [sys.executable, "-m", "cluster.cli", "node", "start", "--config", "node.toml"],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=60,
    )
