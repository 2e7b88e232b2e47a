"""Tables of results on which other cron implementations agree.

The cases come from cronsim (daylight saving time), the Open Cron Pattern Specification and
robfig/cron (the calendar), where they follow Debian's rules. Where these sources disagree,
`test_timing.py` shows which behaviour applies here.
"""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from hooks.schedules.timing import next_slot, parse, upcoming

RIGA = ZoneInfo("Europe/Riga")
EVERY_HOUR = ",".join(map(str, range(24)))
ODD_HOURS = ",".join(map(str, range(1, 24, 2)))

# The next slots after 1:30. At 3:00 the clocks go forward to 4:00.
SPRING = {
    "0 * * * *": "02:00 04:00 05:00",
    "*/30 * * * *": "02:00 02:30 04:00 04:30",
    "*/15 * * * *": "01:45 02:00 02:15 02:30 02:45 04:00",
    "0 */2 * * *": "02:00 04:00 06:00",
    "30 */2 * * *": "02:30 04:30",
    "0 1,2,3,4,5 * * *": "02:00 04:00 05:00",
    "30 1,2,3,4,5 * * *": "02:30 04:00 04:30",
    "0 2 * * *": "02:00 02:00",
    "0 3 * * *": "04:00 03:00",
    "15 3 * * *": "04:00 03:15",
    "0 4 * * *": "04:00 04:00",
    f"0 {EVERY_HOUR} * * *": "02:00 04:00 05:00",
    f"0 {ODD_HOURS} * * *": "04:00 05:00 07:00",
    "0 1-5 * * *": "02:00 04:00 05:00",
    "59 1-6 * * *": "01:59 02:59 04:00 04:59",
}
# The same in autumn. At 4:00 the clocks go back to 3:00; "+" marks the repeated hour.
AUTUMN = {
    "0 * * * *": "02:00 03:00 03:00+ 04:00",
    "*/30 * * * *": "02:00 02:30 03:00 03:30 03:00+ 03:30+ 04:00",
    "0 */2 * * *": "02:00 04:00 06:00",
    "30 */2 * * *": "02:30 04:30",
    "0 */3 * * *": "03:00 03:00+ 06:00",
    "0 1,2,3,4,5 * * *": "02:00 03:00 04:00",
    "30 1,2,3,4,5 * * *": "02:30 03:30 04:30",
    "0 2 * * *": "02:00 02:00",
    "0 3 * * *": "03:00 03:00",
    "15 3 * * *": "03:15 03:15",
    "0 4 * * *": "04:00 04:00",
    f"0 {EVERY_HOUR} * * *": "02:00 03:00 04:00",
    f"0 {ODD_HOURS} * * *": "03:00 05:00",
    "0 1-5 * * *": "02:00 03:00 04:00",
}
CHANGES = [(datetime(2021, 3, 28, 1, 30, tzinfo=RIGA), *row) for row in SPRING.items()]
CHANGES += [(datetime(2021, 10, 31, 1, 30, tzinfo=RIGA), *row) for row in AUTUMN.items()]

# Columns: the expression, times that are slots, and times that are not.
CALENDAR = """
15 10 * * *        2025-03-10T10:15                   2025-03-10T10:14
30 8 * jan Mon     2025-01-06T08:30                   2025-02-03T08:30
5-59/15 9 * * *    2025-03-10T09:05,2025-03-10T09:50  2025-03-10T09:15
0 12 1 * MON       2025-10-01T12:00,2025-10-06T12:00  2025-10-07T12:00
0 12 * * MON       2025-10-06T12:00                   2025-10-07T12:00
0 12 1-31 * MON    2025-10-06T12:00,2025-10-07T12:00  2025-10-08T11:00
0 0 1,15 * Sun     2012-07-15T00:00,2012-06-15T00:00  2012-07-16T00:00
0 0 */10 * Sun     2012-07-01T00:00                   2012-07-15T00:00
0 0 */2 * Sun      2012-07-15T00:00                   2012-07-08T00:00
0 0 1,15 * *       2012-07-15T00:00                   2012-07-09T00:00
20-35/15 * * * *   2012-07-09T16:20,2012-07-10T00:35  2012-07-09T16:25
0 0 9 Apr-Oct *    2012-08-09T00:00                   2012-11-09T00:00
0 0 */5 Oct Mon    2012-10-01T00:00                   2012-10-08T00:00
0 0 * Feb Mon      2013-02-04T00:00                   2013-02-05T00:00
0 0 29 Feb *       2016-02-29T00:00                   2013-03-01T00:00
0 0 L * *          2025-02-28T00:00                   2025-02-27T00:00
0 0 * * TUE#3      2025-06-17T00:00                   2025-06-10T00:00
1 1 * * 5L         2020-01-31T01:01,2020-02-28T01:01  2020-02-21T01:01
1 1 * * 7L         2020-01-26T01:01                   2020-01-19T01:01
1 1 1-7 * */7      2020-01-05T01:01,2020-02-02T01:01  2020-01-12T01:01
1 1 */100,1-7 * MON  2020-01-06T01:01,2020-02-03T01:01  2020-01-07T01:01
5/15 * * * *       2012-07-09T15:05,2012-07-09T15:50  2012-07-09T15:00
@yearly            2026-01-01T00:00                   2026-01-02T00:00
@monthly           2026-02-01T00:00                   2026-02-02T00:00
@weekly            2025-10-05T00:00                   2025-10-06T00:00
@daily             2025-10-07T00:00                   2025-10-07T00:01
@hourly            2025-10-07T10:00                   2025-10-07T10:01
"""
REFUSED = """
60 0 * * *|0 0 10-5 * *|0 0 /30 * *|* * * *|* * * 13 *|* * * */ *|* * * 1/0 *|* * * * 8|* * * * 3-
* * * * ,1|* * * * 5#6|* * * * 0#0|* * * * SUNDAY|* * * * LW|* * * * L|* * W * *|* * 1-2W * *|@
*/0 * * * *|1-1_0 * * * *|* * 30 2 *|* * 31 4 *|* * * * 5L-6|* * * * 5L#1|* * * * MONL|@every_hour
? 12 * * *|0 12 +1 * MON|@daily 0 0 * * *|@yearl|@@daily|* * * L *|* * * 2#2 *|1 1 */100 * MON#4
0 0 15W * *|* * * * -1|% * * * *|\u00b9 * * * *
"""


@pytest.mark.parametrize(("start", "cron", "expected"), CHANGES)
def test_slots_across_daylight_saving_changes(start: datetime, cron: str, expected: str) -> None:
    """Slots fall on the expected local times across both of Riga's clock changes in 2021."""
    timing = parse({"cron": cron, "zone": "Europe/Riga"})
    slots = upcoming(timing, int(start.timestamp() * 1000), len(expected.split()))
    local_times = [datetime.fromtimestamp(slot // 1000, RIGA) for slot in slots]
    assert " ".join(f"{each:%H:%M}{'+' * each.fold}" for each in local_times) == expected


@pytest.mark.parametrize("row", CALENDAR.strip().splitlines())
def test_slots_fall_on_the_expected_dates(row: str) -> None:
    """Each expression has a slot at the times listed as slots, and none at the other times."""
    *cron, slots, others = row.split()
    timing = parse({"cron": " ".join(cron)})
    for texts, is_slot in ((slots, True), (others, False)):
        for text in texts.split(","):
            at_ms = int(datetime.fromisoformat(f"{text}+00:00").timestamp() * 1000)
            assert (next_slot(timing, at_ms - 1000) == at_ms) is is_slot, text


@pytest.mark.parametrize("cron", REFUSED.strip().replace("\n", "|").split("|"))
def test_invalid_cron_expression_is_rejected(cron: str) -> None:
    """An expression that is malformed or can never fire is rejected."""
    with pytest.raises(ValueError, match="cron: "):
        parse({"cron": cron})
