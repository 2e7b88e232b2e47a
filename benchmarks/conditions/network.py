"""Network namespaces for three servers, with a router that delays the packets between them.

Each server has a veth link to the benchmark's own namespace, so clients reach it without delay.
Packets for another server are routed through a TUN device, where a process holds them back.
"""

import ctypes
import fcntl
import heapq
import os
import select
import struct
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.harness.cleanup import kill_at_exit

MTU = 9000  # as inside a cloud's network
_CLONE_NEWNET = 0x40000000
_TUNSETIFF, _TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
_SOURCE_AND_DESTINATION = slice(12, 20)  # of an IPv4 packet


class Host(NamedTuple):
    address: str
    wrapper: tuple[str, ...]  # runs a command on this host


def isolate() -> None:
    """Move this process to a new network namespace. Call it before any thread starts."""
    if ctypes.CDLL(None).unshare(_CLONE_NEWNET):
        raise PermissionError("network namespaces need root: run this under `unshare -r`")
    _ip("link set lo up")


@contextmanager
def distant_hosts(round_trip_s: float, bytes_per_s: float) -> Iterator[list[Host]]:
    """Yield three hosts. Call `isolate` first, because this changes the caller's routes."""
    settings = Path("/proc/sys/net/ipv4")
    (settings / "ip_forward").write_text("1")
    for devices in ("all", "default"):
        (settings / "conf" / devices / "rp_filter").write_text("0")
    with ExitStack() as stack:
        router = (sys.executable, "-m", __name__, str(round_trip_s / 2), str(bytes_per_s))
        stack.enter_context(_running(*router))
        _ip(f"link set delay mtu {MTU} txqueuelen 10000 up", "route add default dev delay table 1")
        yield [stack.enter_context(_host(number)) for number in range(3)]


@contextmanager
def _host(number: int) -> Iterator[Host]:
    link = f"host{number}"
    gateway = f"198.18.{number}.1"  # reserved for benchmarks (RFC 2544)
    address = f"198.18.{number}.2"
    with _running("unshare", "--net", "sh", "-c", "echo; exec sleep infinity") as pid:
        wrapper = ("nsenter", f"--net=/proc/{pid}/ns/net")
        _ip(
            f"link add {link} mtu {MTU} up type veth peer name eth0 mtu {MTU} netns {pid}",
            f"address add {gateway}/24 dev {link}",
            f"rule add iif {link} table 1",
        )
        _ip(
            "link set lo up",
            "link set eth0 up",
            f"address add {address}/24 dev eth0",
            f"route add default via {gateway}",
            wrapper=wrapper,
        )
        yield Host(address, wrapper)
        _ip(f"rule delete iif {link}", f"link delete {link}")


@contextmanager
def _running(*command: str) -> Iterator[int]:
    """Run a program, and yield its pid once it has printed a line."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        kill_at_exit(process.pid)
        try:
            assert process.stdout is not None
            process.stdout.readline()
            yield process.pid
        finally:
            process.kill()


def _ip(*commands: str, wrapper: tuple[str, ...] = ()) -> None:
    script = "\n".join(commands)
    subprocess.run([*wrapper, "ip", "-batch", "-"], input=script, text=True, check=True)


def _route(delay_s: float, bytes_per_s: float) -> None:
    """Return each packet to the kernel when its link would have delivered it. Drop none."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", b"delay", _TUN_WITHOUT_HEADER))
    print(flush=True)
    packets: list[tuple[float, bytes]] = []  # a heap, by due time
    busy_until: dict[bytes, float] = defaultdict(float)  # by link
    while True:
        timeout_s = max(packets[0][0] - time.monotonic(), 0) if packets else None
        readable, _, _ = select.select([device], [], [], timeout_s)
        now = time.monotonic()
        if readable:
            packet = os.read(device, MTU)
            link = packet[_SOURCE_AND_DESTINATION]
            busy_until[link] = max(busy_until[link], now) + len(packet) / bytes_per_s
            heapq.heappush(packets, (busy_until[link] + delay_s, packet))
        while packets and packets[0][0] <= now:
            _, packet = heapq.heappop(packets)
            os.write(device, packet)


if __name__ == "__main__":
    _route(*map(float, sys.argv[1:]))
