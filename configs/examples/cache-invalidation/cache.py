"""Invalidate a cached page on every node when its key changes.

This example caches in files: the page `pages/about` is cached as `cache/about`.
"""

import os
from pathlib import Path

from tremula import Change, HookContext, hook

CACHE = Path(os.environ.get("TREMULA_EXAMPLES", "."), "cache")


@hook(keys="pages/", scope="node")
def forget_page(context: HookContext, change: Change[bytes]) -> None:
    """Delete the cached file. This is idempotent, so a redelivery after a crash is harmless."""
    name = change.key.removeprefix("pages/").replace("/", "%2F")
    (CACHE / name).unlink(missing_ok=True)
    context.log.info("page forgotten", key=change.key)
