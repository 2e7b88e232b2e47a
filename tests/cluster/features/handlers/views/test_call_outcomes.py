"""The outcomes of calls in stories, histories and explanations."""

from contextlib import suppress
from typing import Any

import pytest

from cluster.features.handlers.call_outcomes import text_of
from hooks.attempts.history import UNKNOWN_CALL
from hooks.control.stage import merge
from pubsub.group_state import call_summaries
from pubsub.group_state.call_summaries import CallSummaries, CallSummary
from tests.cluster.features.handlers.calls import desk
from tests.cluster.features.handlers.calls.scenarios import deploy
from tests.harness.entries import Driver
from tests.hooks.workers import teams as workers
from tests.hooks.workers.teams import Teams
from tremula import Decline, Rejected, TrioClient
from tremula.events.event import ERASED_TEXT


async def in_story(client: TrioClient, field: str) -> list[Any]:
    entries = reversed((await client.hooks.story("a"))["entries"])
    handled = [each["handled"][0] for each in entries if each["kind"] == "call"]
    return [each.get("call", UNKNOWN_CALL)[field] for each in handled]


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

    all_data = ["observe", "topics.read:>", "keys.read:", "jobs.read:*"]
    reader = await teams.connect(await teams.token("reader", *all_data))
    assert await in_story(reader, "status") == statuses
    assert set(await in_story(reader, "text")) == {None}
    developer = await teams.connect(await teams.token("developer", *all_data, "topics.call:>"))
    assert (await in_story(developer, "text"))[:2] == texts
    narrow = await teams.token("narrow", "observe", "topics.read:>", "topics.call:>")
    caller = await teams.connect(narrow)
    await caller.call("desk", {"add": 1}, key="a")
    assert await in_story(caller, "status") == [*["unknown"] * 5, "returned"]
    assert await in_story(caller, "text") == [*[None] * 5, '{"value":6}']

    await admin.request("erasure.start", [None, declined["revision"]])
    await teams.cluster.sleep(5)
    assert "negative" not in repr((await admin.hooks.story("a"), await admin.hooks.history("desk")))


@pytest.mark.slow
@workers.simulated(hooks=[desk])
async def test_erased_and_forgotten_outcomes(teams: Teams) -> None:
    """A restart brings no erased value back, and a declined call never passes for a success."""
    admin = teams.admin
    await admin.call("desk", {"add": 5}, key="a")
    with pytest.raises(Decline):
        await admin.call("desk", {"add": -7}, key="a")
    revision = (await admin.hooks.history("desk"))["attempts"][0]["revision"]
    (known,) = (await admin.hooks.explain(revision, handler="desk"))["handlers"]
    await admin.request("erasure.start", [None, revision])
    await teams.cluster.sleep(3)
    assert (await admin.hooks.history("desk"))["attempts"][0]["call"] == UNKNOWN_CALL

    teams.cluster.crash("a")
    teams.cluster.restart("a")
    await teams.cluster.sleep(3)
    assert await in_story(admin, "text") == [ERASED_TEXT, None]
    (forgotten,) = (await admin.hooks.explain(revision, handler="desk"))["handlers"]
    assert (forgotten["stage"], forgotten["call"]) == ("done", UNKNOWN_CALL)
    (merged,) = merge([[forgotten], [{**known, "attempts": []}]])
    assert merged["call"]["status"] == "declined"


def test_summaries_are_bounded_for_each_handler(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy handler does not displace the calls of a quiet one."""
    monkeypatch.setattr(call_summaries, "PAST_CALLS_MAX", 2)
    monkeypatch.setattr(call_summaries, "PAST_CALL_HANDLERS_MAX", 2)
    driver = Driver()
    deploy(driver, "old", "quiet", "busy")
    names = ["old", "quiet", "busy", "busy", "busy"]
    made = [(name, *driver.do("hook.call", "t", None, b"", None, None, name, 1)) for name in names]
    driver.connection.execute("UPDATE calls SET status = 'returned', payload = x''")
    driver_caller = driver.connection.execute("SELECT max(caller) FROM calls").get
    summaries = CallSummaries()
    summaries.keep_oldest(driver.connection, len(made))
    driver.connection.execute("DELETE FROM calls")
    kept = CallSummary("returned", 0, b"", driver_caller)
    found = [summaries.find(driver.connection, *each) for each in made]
    assert found == [None, kept, None, kept, kept]
    monkeypatch.setattr(call_summaries, "PAST_CALLS_TOTAL_MAX", 2)
    summaries.keep_oldest(driver.connection, 0)
    assert [summaries.find(driver.connection, *each) for each in made[3:]] == [None, kept]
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
