"""Check whether a session detects a silent machine. Run this in its own network namespace.

It prints one word for each observation, in order.
"""

import subprocess

import trio

from cluster.core.net.network import TcpNetwork
from tests.harness.waiting import until
from tremula.net.dialer import Session
from tremula.net.keepalive import POLL_INTERVAL_S

HOST, PORT = "127.0.0.1", 7000
DROP_ALL_PACKETS = b"table ip t { chain c { type filter hook input priority 0; drop; }; }"


async def main() -> None:
    async with trio.open_nursery() as nursery:
        network = TcpNetwork(nursery)

        async def never_reads(session: Session) -> None:
            await trio.sleep_forever()

        await network.serve(HOST, PORT, None, never_reads, nursery)
        busy, idle = [await network.connect(HOST, PORT) for _ in range(2)]
        for session in (busy, idle):
            session.enable_keepalive()
        while not busy.buffered_bytes:  # until all socket buffers are full
            busy.send_nowait(bytes(1 << 20))
        for _ in range(30):
            await trio.sleep(POLL_INTERVAL_S)
            if busy.is_silent() or idle.is_silent():
                print("impatient")
        print("patient")
        await trio.run_process(["nft", "-f", "-"], stdin=DROP_ALL_PACKETS)
        idle.send_nowait(b"hello")
        await until(idle.is_silent, timeout_s=10)
        print("silent")
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    trio.run(main)
