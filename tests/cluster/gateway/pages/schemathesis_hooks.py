"""Schemathesis hooks that keep long-polling requests from slowing the run."""

import gc
import re
from typing import Any

import schemathesis

SECONDS = re.compile("[1-9]|[1-5][0-9]|60")

gc.set_threshold(100_000)  # it keeps every case, and would scan them again and again


@schemathesis.hook
def before_call(_: object, case: Any, **options: object) -> None:
    """Set valid wait times to 0 and leave invalid ones unchanged. Query values are strings."""
    for part in (case.query, case.body):
        wait = part.get("wait") if isinstance(part, dict) else None
        if type(wait) in (int, str) and SECONDS.fullmatch(str(wait)):
            part["wait"] = type(wait)(0)
