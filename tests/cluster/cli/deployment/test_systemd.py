"""A node reports to systemd's socket, which its children cannot find."""

import io
import signal
import socket
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
import trio.testing

from cluster.cli.deployment.systemd import ServiceManager
from cluster.core.system.logs import NodeLog
from tests.harness.ports import free_port_numbers
from tests.harness.waiting import TIMEOUT_S, until_sync
from tests.runbooks.conftest import site  # noqa: F401 - a fixture
from tests.runbooks.site import Site


class Receiver:
    """The socket of a service manager."""

    def __init__(self) -> None:
        self.address = f"@tremula-test-{uuid.uuid4()}"
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(f"\0{self.address[1:]}")
        self.socket.settimeout(TIMEOUT_S)

    def read_until(self, line: str) -> list[str]:
        lines: list[str] = []
        while line not in lines:
            lines += self.socket.recv(4096).decode().split("\n")
        return lines


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    receiver = Receiver()
    with receiver.socket:
        yield receiver


def make_manager(environment: dict[str, str], stream: io.StringIO) -> ServiceManager:
    log = NodeLog(stream, node="a", level="info", format="text", wall_ms=lambda: 0)
    manager = ServiceManager.take_from(environment, 7, log)
    assert manager is not None
    assert environment == {}
    return manager


@pytest.mark.parametrize(("pid", "pings"), [("7", True), ("8", False)])
async def test_a_slow_start_is_neither_ready_nor_watched(
    receiver: Receiver, autojump_clock: trio.testing.MockClock, pid: str, pings: bool
) -> None:
    """Pings begin with READY, and only if the watchdog is meant for this process."""
    variables = {"NOTIFY_SOCKET": receiver.address, "WATCHDOG_USEC": "4000000", "WATCHDOG_PID": pid}
    manager, stop = make_manager(variables, io.StringIO()), trio.Event()
    problems: list[str | None] = ["loading\nREADY=1"]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(manager.run, lambda: problems[-1], lambda: False, stop, 100)
        await trio.sleep(60)
        problems.append(None)
        await trio.sleep(0.5)
        stop.set()
    assert receiver.read_until("STOPPING=1") == [
        "STATUS=loading\\nREADY=1", "STATUS=ready", "READY=1", *["WATCHDOG=1"] * pings,
        "STOPPING=1", "STATUS=stopping", "EXTEND_TIMEOUT_USEC=130000000",
    ]  # fmt: skip


async def test_a_missing_socket_is_logged_once(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """The node keeps running without its service manager."""
    stream = io.StringIO()
    manager = make_manager({"NOTIFY_SOCKET": str(tmp_path / "gone"), "WATCHDOG_USEC": "x"}, stream)
    with trio.move_on_after(5):
        await manager.run(lambda: None, lambda: True, trio.Event(), 1)
    assert stream.getvalue().count("cannot notify systemd") == 1


@pytest.mark.slow
def test_the_first_node_starts_alone(site: Site, receiver: Receiver) -> None:  # noqa: F811
    """It becomes ready for systemd but not for probes, and its handlers do not see the socket."""
    site.set_up("ab", extra_config='[hooks]\nmodules = ["probe"]\n', start=False)
    for name in "ab":
        module = "import json, os\nopen('seen', 'w').write(json.dumps([*os.environ]))\n"
        site.path(name, "/etc/tremula/probe.py").write_text(module)
    site.environment["a"] = {"NOTIFY_SOCKET": receiver.address, "WATCHDOG_USEC": "60000000"}
    http = f"0.0.0.0:{free_port_numbers(1)[0]}"  # not loopback, so it uses TLS
    site.environment["a"]["TREMULA__LISTEN__HTTP"] = http
    health = "cluster node health --config /etc/tremula/node.toml"
    site.start("a")
    assert "STATUS=waiting to form or join a cluster" in receiver.read_until("READY=1")
    receiver.read_until("WATCHDOG=1")
    seen = until_sync(site.path("a", "seen").read_text)
    assert "NOTIFY_SOCKET" not in seen
    assert "WATCHDOG" not in seen
    assert "a is not ready: waiting to form" in site.run(health, "a", exit_code=1)
    site.start("b")
    receiver.read_until("STATUS=ready")
    assert site.run(health, "a") == "a is ready\n"
    site.nodes["a"].send_signal(signal.SIGTERM)
    receiver.read_until("STOPPING=1")
    assert site.wait_for_exit("a") == 0
