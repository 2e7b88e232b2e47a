"""What time it really is, for all machines of a run together."""

from __future__ import annotations

from dataclasses import dataclass

EPOCH_MS = 1_700_000_000_000
"""When every run begins."""


@dataclass(slots=True)
class Sky:
    """Virtual seconds are those in which machines are awake: monotonic clocks count them."""

    slept_ms: int = 0  # all machines at once, as nodes on one laptop do
    off_ms: int = 0  # all wall clocks are wrong by so much, until they are put right
