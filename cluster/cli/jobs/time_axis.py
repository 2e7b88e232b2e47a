"""A time axis that shortens long idle gaps. cluster/gateway/ui/time_axis.js has the same rules."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final, NamedTuple

GAP_MS_MIN: Final = 1_000
GAP_FACTOR: Final = 3  # a gap is shortened if it is this much longer than all that stays to scale
GAP_SHARE: Final = 0.1  # of the axis, for one shortened gap
GAPS_SHARE_MAX: Final = 0.4  # for all of them


class Span(NamedTuple):
    """A period on the wall clock."""

    from_ms: int
    to_ms: int
    is_idle: bool = True
    has_failed: bool = False

    @property
    def length_ms(self) -> int:
        return self.to_ms - self.from_ms


class TimeAxis:
    """Map the times of some spans to columns."""

    def __init__(self, spans: Sequence[Span], width: int) -> None:
        times = sorted({time for span in spans for time in (span.from_ms, span.to_ms)})
        self.width = width
        self.gaps = _long_gaps(times, spans)
        self.scaled_ms = times[-1] - times[0] - sum(gap.length_ms for gap in self.gaps)
        gaps_share = min(GAPS_SHARE_MAX, len(self.gaps) * GAP_SHARE) if self.scaled_ms else 1
        gap_starts = {gap.from_ms for gap in self.gaps}
        self._shares = {times[0]: 0.0}
        for from_ms, to_ms in pairwise(times):
            if from_ms in gap_starts:
                share = gaps_share / len(self.gaps)
            else:
                share = (1 - gaps_share) * (to_ms - from_ms) / self.scaled_ms
            self._shares[to_ms] = self._shares[from_ms] + share

    def columns(self, span: Span) -> range:
        """Return the columns of one of the spans or gaps, which are at least one."""
        first = min(round(self._shares[span.from_ms] * self.width), self.width - 1)
        return range(first, max(first + 1, round(self._shares[span.to_ms] * self.width)))


def _long_gaps(times: Sequence[int], spans: Sequence[Span]) -> list[Span]:
    """Return the gaps to shorten, in the order of time. Nothing starts, ends or works in a gap."""
    busy = sorted((span for span in spans if not span.is_idle), reverse=True)
    gaps = []
    busy_until_ms = 0
    for from_ms, to_ms in pairwise(times):
        while busy and busy[-1].from_ms <= from_ms:
            busy_until_ms = max(busy_until_ms, busy.pop().to_ms)
        if busy_until_ms <= from_ms and to_ms - from_ms >= GAP_MS_MIN:
            gaps.append(Span(from_ms, to_ms))
    gaps.sort(key=lambda gap: gap.length_ms, reverse=True)
    rest_ms = times[-1] - times[0]
    shortened = 0
    for count, gap in enumerate(gaps, 1):
        rest_ms -= gap.length_ms
        if gap.length_ms > GAP_FACTOR * rest_ms:
            shortened = count
    return sorted(gaps[:shortened])
