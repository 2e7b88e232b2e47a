"""The outcomes of calls in stories, histories and explanations."""

from contextlib import suppress
from typing import Any

import pytest

from cluster.features.handlers.call_outcomes import text_of
from pubsub.group_state import call_summaries
from pubsub.group_state.call_summaries import CallSummaries, CallSummary
from tests.cluster.features.handlers.calls import desk
from tests.cluster.features.handlers.calls.scenarios import deploy
from tests.harness.entries import Driver
from tests.hooks.workers import teams as workers
from tests.hooks.workers.teams import Teams
from tremula import Decline, Rejected, TrioClient


async def in_story(client: TrioClient, field: str) -> list[Any]:
    entries = reversed((await client.hooks.story("a"))["entries"])
    return [each["handled"][0]["call"][field] for each in entries if each["kind"] == "call"]


@pytest.mark.slow
@workers.simulated(hooks=[desk])
async def test_views_show_what_the_caller_got(teams: Teams) -> None:
    """That lasts beyond a call's row. Its text needs grants, and ends with an erasure."""
    admin = teams.admin
    for step in ({"add": 5}, {"add": -7}, {"add": "x"}, {"then": "bad effect"}, {"sleep_s": 3}):
        with suppress(Decline, Rejected):
            await admin.call("desk", step, key="a", timeout="2s")
    statuses = ["returned", "declined", "invalid_payload", "call_failed", "call_expired"]
    texts = ['{"value":5}', 'negative {"total":-2}']
    for wait_s in (2, 18):
        await teams.cluster.sleep(wait_s)
        assert await in_story(admin, "status") == statuses
        assert (await in_story(admin, "text"))[:2] == texts
    declined = (await admin.hooks.history("desk"))["attempts"][-2]
    (explained,) = (await admin.hooks.explain(declined["revision"], handler="desk"))["handlers"]
    assert declined["outcome"] == explained["stage"] == "done"
    assert declined["call"] == explained["call"] == {"status": "declined", "text": texts[1]}

    grants = ["observe", "topics.read:desk.work"]
    reader = await teams.connect(await teams.token("reader", *grants, "topics.call:other"))
    assert await in_story(reader, "status") == statuses
    assert set(await in_story(reader, "text")) == {None}
    caller = await teams.connect(await teams.token("caller", *grants, "topics.call:desk.work"))
    assert (await in_story(caller, "text"))[:2] == texts

    await admin.request("erasure.start", [None, declined["revision"]])
    await teams.cluster.sleep(5)
    assert "negative" not in repr((await admin.hooks.story("a"), await admin.hooks.history("desk")))


def test_summaries_are_bounded_for_each_handler(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy handler does not displace the calls of a quiet one."""
    monkeypatch.setattr(call_summaries, "PAST_CALLS_MAX", 2)
    monkeypatch.setattr(call_summaries, "PAST_CALL_HANDLERS_MAX", 2)
    driver = Driver()
    deploy(driver, "old", "quiet", "busy")
    names = ["old", "quiet", "busy", "busy", "busy"]
    made = [(name, *driver.do("hook.call", "t", None, b"", None, None, name, 1)) for name in names]
    driver.connection.execute("UPDATE calls SET status = 'returned', payload = x''")
    summaries = CallSummaries()
    summaries.keep_oldest(driver.connection, len(made))
    driver.connection.execute("DELETE FROM calls")
    kept = CallSummary("returned", 0, b"")
    found = [summaries.find(driver.connection, *each) for each in made]
    assert found == [None, kept, None, kept, kept]
    summaries.note_erasure(driver.machine.revision)
    assert summaries.find(driver.connection, *made[1]) == kept._replace(start=None)


@pytest.mark.parametrize(
    ("status", "start", "missing", "text"),
    [
        ("returned", b"\xff\x00", 1, "(3 bytes)"),
        ("returned", b'"a\xc3', 2, '"a…'),
        ("declined", b'["sold out",null]', 0, "sold out"),
        ("declined", b'["sold out",[[1]', 9, "sold out [[1]…"),
        ("declined", b'["sold o', 9, "sold o…"),
        ("declined", b'["\\ud800",null]', 0, "?"),
    ],
)
def test_any_outcome_has_a_text(status: str, start: bytes, missing: int, text: str) -> None:
    """It may be binary, or cut anywhere."""
    assert text_of(CallSummary(status, len(start) + missing, start)) == text
