"""Tests for the backlogs that a whole node counts in a thread."""

from pathlib import Path

from tests.fuzz.session import open_session
from tremula.errors import Overloaded

LAG = b'tremula_group_lag_events{group="g"} '


async def test_a_scrape_counts_backlogs_and_survives_without_a_reader(tmp_path: Path) -> None:
    """Out of file descriptors, the metrics repeat the last backlogs, and the doctor says so."""

    def refuse() -> None:
        raise Overloaded("the node's table of open files", 1)

    async with open_session(tmp_path) as session:
        await session.request("group.define", "g", "t", 1, "latest", 1)
        await session.request("publish_batch", [["t", None, b""]] * 3)
        assert LAG + b"3.0" in await session.node.metrics.render()
        await session.request("publish", "t", None, b"")
        session.node.open_reader = refuse
        assert LAG + b"3.0" in await session.node.metrics.render()
        findings = await session.request("doctor.node")
        (detail,) = (each["detail"] for each in findings if each["check"] == "groups")
        assert detail.startswith("not checked")
