"""What happens again and again, told at most once a minute for each thing that it is about.

The first time is told at once; what follows is counted until its minute is over. Deciding code.
"""

from __future__ import annotations

from typing import Final, Generic, NamedTuple, TypeVar

S = TypeVar("S")  # what is told apart

EVERY_S: Final = 60.0
TOLD_APART_MAX: Final = 30
"""Things that a minute tells apart; what comes beyond them is told together."""


class Count(NamedTuple):
    """How often it happened since it was told last."""

    times: int = 0
    failures: int = 0
    hops: int = 0  # the most steps that had led there
    example: str | None = None  # what was said of the first one


class Tallies(Generic[S]):
    """The counts of one kind of thing; those that are told together have no subject."""

    def __init__(self) -> None:
        self._counts: dict[S | None, Count] = {}
        self._told_at: dict[S | None, float] = {}

    def note(
        self, subject: S, *, example: str | None = None, failed: bool = False, hops: int = 0
    ) -> None:
        """It happened once more."""
        known = self._counts.keys() | self._told_at.keys()
        about: S | None = subject
        if subject not in known and len(known) >= TOLD_APART_MAX:
            about = example = None
        count = self._counts.get(about) or Count(example=example)
        self._counts[about] = count._replace(
            times=count.times + 1, failures=count.failures + failed, hops=max(count.hops, hops)
        )

    def due(self, now: float) -> list[tuple[S | None, Count]]:
        """What is to be told now; it counts as told."""
        self._told_at = {subject: at for subject, at in self._told_at.items() if now - at < EVERY_S}
        found = [each for each in self._counts.items() if each[0] not in self._told_at]
        for subject, _ in found:
            del self._counts[subject]
            self._told_at[subject] = now
        return found
