"""Every reader of timestamps finds the same moment, or says why it cannot."""

from collections.abc import Callable
from datetime import datetime

import pytest
import typer

from cluster.cli.console.times import parse_time_option
from hooks.schedules import timing
from tremula import submit
from tremula.events.cloudevents import InvalidCloudEvent, from_structured, to_publication
from tremula.values.timestamps import to_iso


def imported(time: str) -> str:
    event = {"specversion": "1.0", "id": "1", "source": "shop", "type": "paid", "time": time}
    return (to_publication(from_structured(event)).headers or {})["ce-time"]


READERS: list[Callable[[str], object]] = [
    lambda text: datetime.fromisoformat(imported(text)),
    lambda text: parse_time_option("--until", text),
    lambda text: timing.parse({"when": text}),
    lambda text: submit("queue", "name", at=text),
]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2026-01-02 10:00:00+0000", "10:00:00Z"),
        ("2026-01-02 10:00:00.5-08", "10:00:00.5-08:00"),
        ("2026-01-02 10:00:00+00:19:32", "09:40:28+00:00"),
        ("2026-01-02 10:00:00,123 +0530", "10:00:00.123+05:30"),
        (" 2026-01-02 10:00:00 UTC ", "10:00:00Z"),
        ("2026-01-02 10:00:00.123456789 +0100 CET m=+0.01", "10:00:00.123456789+01:00"),
        ("2026-01-02 10:00:00 -0300 -03", "10:00:00-03:00"),
        ("2026-01-02T10:00+01:00[Europe/Paris]", "10:00:00+01:00"),
        ("Fri Jan  2 10:00:00 UTC 2026", "10:00:00Z"),
        ("Fri Jan 2 10:00:00 2026 +0100", "10:00:00+01:00"),
        ("Fri Jan 02 2026 10:00:00 GMT+0100 (Mitteleuropäische Normalzeit)", "10:00:00+01:00"),
        ("Fri, 02 Jan 2026 10:00:00 GMT", "10:00:00Z"),
        ("Jan 2, 2026, 12:05\u202fAM GMT-5", "00:05:00-05:00"),
        ("2026-01-02 10:00:00.123456 PM +0100", "22:00:00.123456+01:00"),
        ("20260102T100000Z", "10:00:00+00:00"),
    ],
)
def test_common_notations_are_read(text: str, expected: str) -> None:
    """An imported event keeps its offset and its precision."""
    iso = f"2026-01-02T{expected}"
    assert imported(text) == iso
    for read in READERS:
        assert read(text) == read(iso)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("1/2/2026 10:00", "order of day and month"),
        ("02.01.26", "order of day and month"),
        ("1767101100000", "a number"),
        ("46024.41667", "a number"),
        ("2026-01-02 10.30", "colons"),
        ("Fri Jan 02 10:00:00 CST 2026", "not 'CST'"),
        ("2026-01-02 10:00:00+0199", "an offset like"),
        ("2026-01-02 10:00:00 UTC +02", "an offset like"),
        ("2026-01-02 10:00:00+00 BC", "an offset like"),
        ("2026-01-02 13:00 AM", "AM or PM"),
        ("2026-13-02 10:00Z", "month must be"),
    ],
)
def test_an_unclear_timestamp_is_refused(text: str, cause: str) -> None:
    """The message names the cause."""
    for read in READERS:
        with pytest.raises((ValueError, typer.BadParameter), match=cause):
            read(text)


@pytest.mark.parametrize("text", ["2026-01-02 21:00:00", "2026/1/2 9:00 PM", "2-Jan-2026 21:00"])
def test_an_import_assumes_no_zone(text: str) -> None:
    """The file may come from another machine."""
    assert to_iso(text) == "2026-01-02T21:00:00"
    with pytest.raises(InvalidCloudEvent, match="no time zone; write 2026-01-02T21:00:00Z"):
        imported(text)
