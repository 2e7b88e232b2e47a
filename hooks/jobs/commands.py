"""Interpret a job command's output and exit code, on a node and in `cluster job work`.

echo '50% of the files' >&2     report progress
echo 10m >&2; exit 75           postpone the job by ten minutes
"""

import re
from typing import Final

from tremula.limits.events import REDELIVERY_DELAY_MS_MAX
from tremula.values.units import parse_duration

POSTPONE_EXIT_CODE: Final = 75
"""EX_TEMPFAIL from sysexits.h, which mail programs use for "try again later"."""
POSTPONE_MS: Final = 60_000
"""The delay if the command does not specify one."""
_PER_CENT: Final = re.compile(r"\s*(100|[0-9]{1,2})\s?%")
_LINE_CHARS_MAX: Final = 100  # kept of an incomplete line; only its start matters


class ProgressParser:
    """Finds a command's progress in its output, including bars that redraw a single line."""

    def __init__(self) -> None:
        self._line = ""

    def feed(self, text: str) -> int | None:
        """Consume more output, and return the latest percentage in it, or None."""
        *lines, last = re.split(r"[\r\n]", self._line + text)
        self._line = last[:_LINE_CHARS_MAX]
        found = [match for line in (*lines, last) if (match := _PER_CENT.match(line))]
        return int(found[-1][1]) if found else None


def delay_ms(*written: str) -> int:
    """Return the delay for a job that its command postponed.

    It is the last line of one of the outputs, if that is a duration, and otherwise the default.
    """
    for text in written:
        try:
            return min(parse_duration(text.strip().rpartition("\n")[2]), REDELIVERY_DELAY_MS_MAX)
        except ValueError:
            pass  # not a duration
    return POSTPONE_MS
