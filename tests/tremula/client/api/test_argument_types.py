"""Arguments of a wrong type are refused with a message that says what is expected."""

import pytest

import tremula
from tests.cluster.client_cluster import client_of, cluster_of

pytestmark = pytest.mark.idle_clock
WRONG = pytest.mark.parametrize("wrong", ["xy", 5, ["xy"], [5]])


@WRONG
def test_effects_raise_type_error(wrong: object) -> None:
    """Handlers and the outbox build their writes with these."""
    for build in (
        lambda: tremula.publish("t", 1, headers=wrong),
        lambda: tremula.submit("q", "job", headers=wrong),
        lambda: tremula.submit("q", "job", content_type=[wrong]),
        lambda: tremula.txn(wrong),
        lambda: tremula.txn([], wrong),
    ):
        with pytest.raises(TypeError, match="expected a"):
            build()


@WRONG
async def test_a_client_raises_malformed(wrong: object) -> None:
    """Nothing is written."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        for call in (
            lambda: client.publish("t", 1, headers=wrong),
            lambda: client.submit("q", "job", headers=wrong),
            lambda: client.start_workflow("q/flow", 1, headers=wrong),
            lambda: client.respond(1, 1, headers=wrong),
            lambda: client.batch(wrong),
            lambda: client.publish_batch(wrong),
            lambda: client.submit_many(wrong),
            lambda: client.schedules.add("s", "1h", wrong),
            lambda: client.put("k", "", timeout=wrong),
        ):
            with pytest.raises(tremula.Malformed, match="expected"):
                await call()
        assert cluster.node.machine.revision == 0


async def test_no_option_is_ignored() -> None:
    """These methods read their keywords themselves, instead of passing them on to `request`."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        job = await client.submit("q", "job")
        revision = cluster.node.machine.revision
        for call in (
            lambda: job.wait(timeout_ms=1),
            lambda: job.change(delay_ms=1),
            lambda: client.emit("t", 1, timeout_ms=1),
            lambda: client.submit("q", "job", delay_ms=1),
            lambda: client.submit("q", "job", delay_ms=None),
            lambda: client.queue("q").define(keep_ms=1),
        ):
            with pytest.raises((TypeError, tremula.Malformed), match="_ms"):
                await call()
        assert cluster.node.machine.revision == revision
