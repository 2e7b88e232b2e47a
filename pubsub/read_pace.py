"""Let a reader that takes turns with apply read faster than the log grows.

One turn of apply may add thousands of events. With a fixed number of events per turn, a reader
would fall behind for as long as a bulk load lasts, even if it wants none of them.
"""

from typing import Final

CATCH_UP_EVENTS_MAX: Final = 32_768  # passing over so many takes about 30 ms


class ReadPace:
    """The growth of the log between the turns of one reader."""

    def __init__(self, revision: int) -> None:
        self._revision = revision

    def extra_events(self, revision: int) -> int:
        """Begin a turn, and return how many events it may read beyond its usual number."""
        growth = max(0, revision - self._revision)
        self._revision = revision
        return min(2 * growth, CATCH_UP_EVENTS_MAX)
