"""`--until-eof`: stop a node or a gateway together with the process that started it."""

import os
import select
import sys
from contextlib import suppress

import trio


async def stop_at_eof(stop: trio.Event) -> None:
    """Set `stop` when standard input ends, or if it is closed or cannot be read."""
    if sys.stdin is not None:  # Otherwise descriptor 0 is now one of our own.
        await trio.to_thread.run_sync(_read_to_end, abandon_on_cancel=True)
    stop.set()


def _read_to_end() -> None:
    with suppress(OSError):
        # The parent may have left the descriptor non-blocking.
        while select.select([0], [], []) and os.read(0, 4096):
            pass
