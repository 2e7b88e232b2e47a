"""The true time that all machines of a run share."""

from dataclasses import dataclass

EPOCH_MS = 1_700_000_000_000
"""The wall-clock time at which every run begins."""


@dataclass(slots=True)
class TrueTime:
    """The offsets of wall clocks from virtual time, which counts only while machines are awake."""

    slept_ms: int = 0  # all machines sleep together, as nodes on one laptop do
    off_ms: int = 0  # the error of all wall clocks, until they are corrected
