"""`cluster lease ...` against a real node."""

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from cluster.cli.processes.health_checks import make_probes
from tests.harness.cli_node import run
from tests.harness.waiting import TIMEOUT_S, until_sync
from tremula.client.blocking import open_client


@pytest.mark.slow
def test_lease_lifecycle(endpoint: str) -> None:
    """A lease is granted, used, listed, renewed and revoked with its key."""

    def cluster(*arguments: str) -> str:
        result = run(*arguments, "--endpoints", endpoint)
        return result.out if result.code == 0 else f"exit {result.code}: {result.err}"

    name = cluster("lease", "grant", "1h").strip()
    cluster("kv", "put", "k", "v", "--lease", name)
    got = run("kv", "get", "k", "--endpoints", endpoint)
    assert (got.out, got.err) == ("v\n", f"lease {name}\n")
    assert json.loads(cluster("kv", "get", "k", "--json"))["lease"] == name
    assert f"\n{name}\t1h\t" in cluster("lease", "list")
    assert json.loads(cluster("lease", "show", name, "--json"))["keys"] == ["k"]
    assert cluster("lease", "keep-alive", name, "--once") == f"renewed: {name}\n"
    assert cluster("lease", "grant", "--id", name).startswith("exit 1: error: lease_exists")
    assert cluster("lease", "revoke", name) == f"revoked: {name}, 1 key deleted\n"
    for verb in ("show", "keep-alive", "revoke"):
        assert cluster("lease", verb, name).startswith("exit 1: error: unknown_lease")
    assert cluster("lease", "show", "xyz").startswith("exit 2")
    assert "500" in cluster("lease", "grant", "499ms")


@pytest.mark.slow
def test_run_registers_while_the_command_runs_and_is_healthy(endpoint: str, tmp_path: Path) -> None:
    """The key follows the check, returns after a revoke or a delete, and goes with the wrapper."""
    healthy = tmp_path / "healthy"
    arguments = [
        sys.executable, "-m", "cluster.cli", "lease", "run", "-e", endpoint, "--key", "web/1",
        "--value", "v", "--ttl", "2s", "--check-command", f"test -e '{healthy}'",
        "--check-interval", "0.1", "--json", "--", "sh", "-c", "read status; exit $status",
    ]  # fmt: skip
    with (
        open_client(endpoint) as client,
        subprocess.Popen(arguments, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as wrapper,
    ):
        assert wrapper.stderr is not None
        assert json.loads(wrapper.stderr.readline())["state"] == "unhealthy"
        assert client.get("web/1") is None
        healthy.touch()
        first = until_sync(lambda: client.get("web/1"))
        assert first.lease is not None
        client.leases.revoke(first.lease)
        until_sync(lambda: client.get("web/1"))
        client.delete("web/1")
        assert until_sync(lambda: client.get("web/1")).value == b"v"
        healthy.unlink()
        until_sync(lambda: client.get("web/1") is None)
        healthy.touch()
        until_sync(lambda: client.get("web/1"))
        wrapper.communicate(b"7\n", timeout=TIMEOUT_S)
        assert (wrapper.returncode, client.get("web/1")) == (7, None)


def test_run_stops_the_command_if_the_key_is_rejected(endpoint: str) -> None:
    """No lease is left behind."""
    result = run("lease", "run", "-e", endpoint, "--key", "k" * 2_000, "--", "sleep", "1000")
    assert (result.code, "limit_exceeded" in result.err) == (1, True)
    assert run("lease", "list", "-e", endpoint, "--json").json["leases"] == []


@pytest.mark.parametrize(
    "option", [("--check-http", "localhost:80"), ("--check-http", "http://"), ("--check-tcp", "x")]
)
def test_run_rejects_a_bad_check(endpoint: str, option: tuple[str, str]) -> None:
    """The error names the option."""
    result = run("lease", "run", "-e", endpoint, "--key", "k", *option, "--", "true")
    assert (result.code, option[0] in result.err) == (2, True)


async def test_network_probes() -> None:
    """HTTP needs a 2xx status, and TCP an open port."""
    statuses = [200, 503]

    async def respond(stream: trio.SocketStream) -> None:
        if await stream.receive_some():
            await stream.send_all(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % statuses.pop(0))

    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{reserved.getsockname()[1]}"
        tcp, http = make_probes(f"http://{address}/health", address, None)
        assert await tcp() == f"cannot connect to {address}"
        assert await http() is not None
        reserved.listen()
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(reserved))
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, respond, [listener])
            assert [await tcp(), await http(), await http()] == [None, None, "HTTP status 503"]
            nursery.cancel_scope.cancel()
