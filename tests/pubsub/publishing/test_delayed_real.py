"""Delayed events and message ids on real processes, while the leader is killed."""

from pathlib import Path

import pytest

from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.values.units import as_duration

EVENTS = 300
LAST_DUE_MS = 4_000


@pytest.mark.slow
async def test_a_killed_leader_loses_and_repeats_no_delayed_event(tmp_path: Path) -> None:
    """The next leader publishes each event once, never early, in order of due time.

    A message id from before the kill is still deduplicated.
    """
    async with RealCluster(tmp_path) as cluster:
        leader = await cluster.leader()
        others = [label for label in cluster.nodes if label != leader]
        async with cluster.client(*others) as client:
            first = await client.publish("orders.created", b"", message_id="m")
            for number in range(EVENTS):
                delay_ms = number * 7919 % LAST_DUE_MS  # out of order
                delayed_id = await client.publish_later(
                    "late", b"%d" % number, delay=as_duration(delay_ms)
                )
                assert delayed_id == number + 1
            waiting, _ = await client.delayed_events()
            assert waiting, "the kill below must come while events wait"
            await cluster.kill(leader)
            assert await client.publish("orders.created", b"", message_id="m") == first

            async def nothing_waits() -> bool:
                return not (await client.delayed_events())[0]

            await until(nothing_waits, "every delayed event comes out")
            events, _, _ = await client.read_events(1, pattern="late")
            assert len(events) == EVENTS
            assert sorted(int(event.data[0]) for event in events) == list(range(EVENTS))
            published = {int(event.data[0]): event for event in events}
            for delayed in waiting:
                number = delayed.id - 1
                assert published[number].wall_ms >= delayed.due_ms
            order = sorted(waiting, key=lambda delayed: (delayed.due_ms, delayed.id))
            revisions = [published[delayed.id - 1].revision for delayed in order]
            assert revisions == sorted(revisions)
            await cluster.start(leader)
            await cluster.until_converged(*cluster.nodes)
