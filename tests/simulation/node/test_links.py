"""Simulated sessions do to a node what those of a real network do, and nothing else."""

from random import Random

import trio

from simulation.node.determinism import Scheduler
from simulation.node.links import RETRANSMIT_S, Links


def test_a_receive_that_is_cancelled_loses_nothing() -> None:
    """A node that was frozen past one of its deadlines still receives the data sent meanwhile."""

    async def main() -> bytes:
        near, far = Links(Random(0), Scheduler(), (0.0, 0.0)).pair("a", "b")
        near.send_nowait(b"hello")
        with trio.CancelScope() as scope:
            scope.cancel()
            await far.receive()
        with trio.move_on_after(1.0):
            return await far.receive()
        return b"lost"

    assert trio.run(main) == b"hello"


def test_no_message_arrives_before_a_time_that_its_sender_has_seen() -> None:
    """Two tasks of a host run in one pass, and the first blocks. The second then sends."""
    scheduler, has_blocked = Scheduler(), trio.Event()

    async def main() -> float:
        near, far = Links(Random(0), scheduler, (0.0, 0.0)).pair("a", "b")

        async def block_or_send() -> None:
            if has_blocked.is_set():
                near.send_nowait(b"it is 0.3 s")
            else:
                scheduler.spend(0.3)
                has_blocked.set()

        async with trio.open_nursery() as nursery:
            with scheduler.on_host("a"):
                nursery.start_soon(block_or_send)
                nursery.start_soon(block_or_send)
        await far.receive()
        return trio.current_time()

    assert scheduler.run(0, main) >= 0.3


def test_packet_loss_delays_data_and_keeps_its_order() -> None:
    """As in TCP, what is lost arrives with a retransmission."""
    scheduler = Scheduler()
    sent = [bytes([number]) for number in range(20)]

    async def main() -> tuple[list[bytes], float]:
        links = Links(Random(0), scheduler, (0.0, 0.0))
        links.loss["a", "b"] = 0.5
        near, far = links.pair("a", "b")
        for data in sent:
            near.send_nowait(data)
        return [await far.receive() for _ in sent], trio.current_time()

    received, virtual_s = scheduler.run(0, main)
    assert received == sent
    assert virtual_s >= RETRANSMIT_S
