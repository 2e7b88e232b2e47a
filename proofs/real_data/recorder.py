"""The proof's Python handler, which records each event and the time of the call.

Each handler host process writes one file in PROOF_FOLDER. A line is `nanoseconds revision key`. The
time is from the machine's monotonic clock, which all processes share.
"""

import os
import time
from functools import lru_cache
from pathlib import Path

from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

NAME = "recorder"


@lru_cache
def _file() -> int:
    path = Path(os.environ["PROOF_FOLDER"]) / f"{NAME}-{os.getpid()}.log"
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)


@hook("hooks.kv.*", name=NAME, start="earliest")
async def recorder(context: HookContext) -> None:
    """Append one line with a single write, so that a kill cannot leave a partial line."""
    line = f"{time.monotonic_ns()} {context.revision} {context.key}\n"
    os.write(_file(), line.encode())
