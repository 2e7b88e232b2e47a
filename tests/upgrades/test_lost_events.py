"""A consumer's check for lost events needs no further grant, also on the last release."""

from pathlib import Path

import pytest

from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tremula.client import ClientOptions, open_trio_client

MODES = ("partitioned", "competing")


@pytest.mark.slow
@pytest.mark.parametrize("is_old", [True, False])
async def test_the_check_does_not_disturb_a_consumer_with_a_narrow_token(
    tmp_path: Path, is_old: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """Closing runs the check. The connection survives it, and neither side complains."""
    environment = previous_release(tmp_path / "release") if is_old else {}
    cluster = RealCluster(tmp_path, "a", environment=environment)
    async with cluster, cluster.client() as operator:
        for mode in MODES:
            await operator.group(f"g-{mode}").create("t", mode=mode)
        await operator.publish("t", "1")
        made = await operator.tokens.create("narrow", ["groups.use:g-*", "topics.read:t"])
        options = ClientOptions(token=made["token"])
        async with open_trio_client([cluster.endpoint("a")], options=options) as client:
            for mode in MODES:
                group = client.group(f"g-{mode}")
                async with group.consume() as consumer:
                    await (await anext(consumer)).ack()
                    link = client.dispatcher.link
                assert client.dispatcher.link is link
                details = await group.describe()
                assert (details["completed"], details["members"]) == (1, [])
            assert await client.request("group.lost", ["g-competing"]) == 0
        assert "group.lost" not in cluster.nodes["a"].log()
    assert not caplog.messages
