"""When schedules fire: Debian's rules for cron, and which timings are rejected."""

from datetime import UTC, datetime
from typing import Any

import pytest

from hooks.schedules.timing import (
    dst_remark,
    due_ms,
    local_time_ms,
    moved_slot,
    next_slot,
    parse,
    upcoming,
)


def ms(text: str) -> int:
    """Convert an ISO time with an offset to Unix milliseconds."""
    return int(datetime.fromisoformat(text).timestamp() * 1000)


def utc(instant_ms: int) -> str:
    return datetime.fromtimestamp(instant_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M")


@pytest.mark.parametrize(
    ("cron", "zone", "after", "expected"),
    [
        # Clocks go forward: a skipped time runs once, at the first minute after the gap.
        ("30 2 * * *", "America/New_York", "2026-03-08T00:00-05:00",
         ["2026-03-08T07:00", "2026-03-09T06:30"]),
        ("0 3 * * *", "Europe/Riga", "2021-03-28T00:00+02:00", ["2021-03-28T01:00"]),
        ("30 1,2,3,4,5 * * *", "Europe/Riga", "2021-03-28T02:00+02:00",
         ["2021-03-28T00:30", "2021-03-28T01:00", "2021-03-28T01:30"]),
        ("0 0 * * *", "Africa/Cairo", "2025-04-24T12:00+02:00",
         ["2025-04-24T22:00", "2025-04-25T21:00"]),
        # Clocks go back: a fixed time runs once, and a wildcard hour runs in both hours.
        ("30 1 * * *", "America/New_York", "2026-11-01T00:00-04:00",
         ["2026-11-01T05:30", "2026-11-02T06:30"]),
        ("30 1 * * *", "America/New_York", "2026-11-01T01:10-05:00", ["2026-11-02T06:30"]),
        ("30 * * * *", "America/New_York", "2026-11-01T01:00-04:00",
         ["2026-11-01T05:30", "2026-11-01T06:30", "2026-11-01T07:30"]),
        ("0 * * * *", "Europe/Riga", "2021-10-31T02:30+03:00",
         ["2021-10-31T00:00", "2021-10-31T01:00"]),
        # A change by half an hour, and a day that does not exist.
        ("*/30 * * * *", "Australia/Lord_Howe", "2026-04-04T14:00+00:00",
         ["2026-04-04T14:30", "2026-04-04T15:00", "2026-04-04T15:30"]),
        ("0 12 * * *", "Pacific/Apia", "2011-12-30T22:00+00:00", ["2011-12-31T22:00"]),
        # Calendar rules.
        ("0 0 29 2 *", "UTC", "2027-01-01T00:00+00:00", ["2028-02-29T00:00", "2032-02-29T00:00"]),
        ("0 0 31 * *", "UTC", "2026-01-31T00:00+00:00", ["2026-03-31T00:00", "2026-05-31T00:00"]),
        ("0 0 L * *", "UTC", "2025-02-01T00:00+00:00", ["2025-02-28T00:00"]),
        ("*/7 * * * *", "UTC", "2026-01-01T00:49+00:00", ["2026-01-01T00:56", "2026-01-01T01:00"]),
        ("0 0 * * */7", "UTC", "2026-01-01T00:00+00:00", ["2026-01-04T00:00", "2026-01-11T00:00"]),
        ("0 12 1 * MON", "UTC", "2026-01-26T13:00+00:00", ["2026-02-01T12:00", "2026-02-02T12:00"]),
        ("0 12 1-31 * MON", "UTC", "2026-01-01T13:00+00:00",
         ["2026-01-02T12:00", "2026-01-03T12:00"]),
        ("0 0 */10 * SUN", "UTC", "2026-01-01T00:00+00:00",
         ["2026-01-11T00:00", "2026-02-01T00:00"]),
        ("@daily", "UTC", "2026-01-01T00:00+00:00", ["2026-01-02T00:00"]),
    ],
)  # fmt: skip
def test_cron_follows_debians_rules(cron: str, zone: str, after: str, expected: list[str]) -> None:
    """Slots follow Debian's cron rules, including for local times that are skipped or repeated."""
    timing = parse({"cron": cron, "zone": zone})
    assert [utc(slot) for slot in upcoming(timing, ms(after), len(expected))] == expected


@pytest.mark.parametrize(
    ("fields", "expected_text"),
    [
        ({}, "exactly one of"),
        ({"cron": "* * * * *", "every_ms": 1000}, "exactly one of"),
        ({"cron": "0 0 31 2 *"}, "day-of-month"),
        ({"cron": "@reboot"}, "not rebooted"),
        ({"cron": "* * * * * *"}, "for seconds, use an interval"),
        ({"cron": "61 * * * *"}, "bad minute"),
        ({"cron": 5}, "five fields"),
        ({"cron": "@daily", "zone": "Mars/Olympus"}, "Europe/Riga"),
        ({"cron": "@daily", "zone": "../etc/passwd"}, "no time zone"),
        ({"every_ms": 5}, "at least 1000"),
        ({"every_ms": True}, "at least 1000"),
        ({"cron": "@daily", "excluded": ["24.12."]}, "like 2026-12-24"),
        ({"corn": "@daily"}, "a schedule has when, cron"),
    ],
)
def test_invalid_timing_is_rejected(fields: dict[str, Any], expected_text: str) -> None:
    """An invalid timing is rejected with a message that points to the mistake."""
    with pytest.raises(ValueError, match=expected_text):
        parse(fields)


@pytest.mark.parametrize(
    ("when", "expected"),
    [
        ("@hourly", {"cron": "0 * * * *"}),
        ("10m", {"every_ms": 600_000}),
        ("2027-01-15T09:00", {"at_ms": ms("2027-01-15T09:00+02:00")}),
        ("2027-01-15T09:00+00:00", {"at_ms": ms("2027-01-15T09:00+00:00")}),
    ],
)
def test_when_accepts_cron_an_interval_or_a_time(when: str, expected: dict[str, Any]) -> None:
    """`when` is a cron expression, an interval or a time, which is local if it has no offset."""
    found = parse({"when": when, "zone": "Europe/Riga"})
    assert found.to_wire() == {**expected, "zone": "Europe/Riga"}


def test_interval_counts_from_its_start() -> None:
    """The slots of an interval are aligned to `from_ms`, not to the time of the query."""
    timing = parse({"every_ms": 5_000, "from_ms": 1_000})
    assert upcoming(timing, 0, 3) == [6_000, 11_000, 16_000]
    assert next_slot(timing, 11_000) == 16_000


def test_one_off_time_has_a_single_slot() -> None:
    """A timing with `at_ms` has one slot and none after it."""
    timing = parse({"at_ms": 5_000})
    assert upcoming(timing, 4_999, 3) == [5_000]
    assert next_slot(timing, 5_000) is None


def test_excluded_days_use_the_schedules_time_zone() -> None:
    """An excluded day begins and ends at midnight in the schedule's time zone, not in UTC."""
    fields = {"cron": "0 */12 * * *", "zone": "Europe/Riga", "excluded": ["2026-12-24"]}
    slots = upcoming(parse(fields), ms("2026-12-23T11:00+02:00"), 2)
    assert [utc(slot) for slot in slots] == ["2026-12-23T10:00", "2026-12-24T22:00"]


def test_jitter_is_deterministic_and_bounded() -> None:
    """Jitter depends only on the schedule's name and the slot, and never exceeds `jitter_ms`."""
    timing = parse({"every_ms": 60_000, "jitter_ms": 10_000})
    late = [due_ms("a", timing, slot) - slot for slot in upcoming(timing, 0, 50)]
    assert late == [due_ms("a", timing, slot) - slot for slot in upcoming(timing, 0, 50)]
    assert 0 <= min(late) < 2_000 < 8_000 < max(late) <= 10_000


def test_slots_affected_by_daylight_saving_get_a_remark() -> None:
    """A slot gets a remark if a clock change moved it or if its hour occurs twice."""
    timing = parse({"cron": "30 2 * * *", "zone": "America/New_York"})
    assert "skip" in str(dst_remark(timing, ms("2026-03-08T07:00+00:00")))
    assert dst_remark(timing, ms("2026-03-09T06:30+00:00")) is None
    timing = parse({"cron": "30 1 * * *", "zone": "America/New_York"})
    assert "twice" in str(dst_remark(timing, ms("2026-11-01T05:30+00:00")))


def test_slot_keeps_its_local_time_when_zone_rules_change() -> None:
    """After a zone's rules change, a pending slot keeps its local time, a fired one does not repeat
    that day, and an hourly schedule continues from now."""
    three = ms("2026-01-10T03:00+00:00")  # the local time, encoded as if it were UTC
    then, now = ms("2026-01-10T03:00+03:00"), ms("2026-01-10T03:00+02:00")
    nightly = parse({"cron": "0 3 * * *", "zone": "Europe/Riga"})
    assert local_time_ms(nightly, now) == three
    assert moved_slot(nightly, now, three, now - 1) is None
    assert moved_slot(nightly, then, three, then - 1) == now
    assert moved_slot(nightly, then, three, then) is None, "it is due already"
    assert next_slot(nightly, then) == now
    assert next_slot(nightly, then, three) == now + 86_400_000
    hourly = parse({"cron": "30 * * * *", "zone": "Europe/Riga"})
    assert moved_slot(hourly, then, three, then - 1) == then + 1_800_000
    assert local_time_ms(parse({"every_ms": 5_000, "zone": "Europe/Riga"}), now) is None


def test_timing_round_trips_through_its_wire_form() -> None:
    """The wire form of a timing preserves all fields and omits those with default values."""
    timing = parse({"cron": "@hourly", "excluded": ["2026-12-24"], "jitter_ms": 5})
    assert parse(timing.to_wire()) == timing
    assert parse({"at_ms": 5}).to_wire() == {"at_ms": 5}


@pytest.mark.parametrize("when", [{"cron": "0 0 * * *"}, {"every_ms": 2**62}, {"at_ms": 2**62}])
def test_no_slots_follow_the_latest_supported_time(when: dict[str, Any]) -> None:
    """A query beyond the latest supported time returns no slots instead of raising."""
    timing = parse({**when, "zone": "Europe/Riga"})
    assert upcoming(timing, 2**63 - 1, 3) == []
    assert next_slot(timing, 2**60) is None
