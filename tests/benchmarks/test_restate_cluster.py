"""Tests of the comparison with Restate that need no Restate."""

import signal
import socket
import sys
from contextlib import ExitStack
from pathlib import Path

from benchmarks.peers.restate_cluster import signal_program, start_server
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.waiting import until_sync


def test_a_kill_reaches_a_server_behind_a_wrapper(tmp_path: Path) -> None:
    """Otherwise the benchmark would time a failure that has not happened."""
    ports = free_port_numbers(3)
    wrapper = tmp_path / "restate-server"
    wrapper.write_text(f"#!/bin/sh\n{sys.executable} -m http.server -b {HOST} {ports[0]} &\nwait\n")
    wrapper.chmod(0o755)

    def is_serving() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, ports[0])) == 0

    with ExitStack() as stack:
        pid = start_server(stack, str(wrapper), tmp_path, ports)
        until_sync(is_serving)
        signal_program(pid, signal.SIGKILL)
        until_sync(lambda: not is_serving(), "the server is gone")
