"""Ping a silent node, and close its link if it stays silent. No I/O."""

from __future__ import annotations

from math import inf
from typing import Final

from tremula.client.connection.link import Link
from tremula.client.connection.options import ClientOptions

UPLOAD_BACKOFF: Final = 4
"""The factor by which large requests get more time after a link stays silent during their upload.

A proxy that buffers them hides their progress, so a slow link looks like a dead one.
"""


class SilenceMonitor:
    """Watches the successive links of one client."""

    def __init__(self) -> None:
        self._upload_factor = 1

    def check(self, link: Link, options: ClientOptions, now: float) -> None:
        if not link.large_bytes:
            self._upload_factor = 1
        if not link.is_active:
            return
        heard_at = link.received_at
        # Add, as `next_check` does. A difference could round down and never reach the limit.
        is_overdue = now >= heard_at + self._silence_s_max(link, options)
        if is_overdue and (not link.pinged or link.has_upload_advanced):
            # This process was stalled or the link is slow, so the node is not at fault.
            link.received_at = now
            link.ping()
        elif is_overdue:
            if link.large_bytes and not link.session.closed:
                self._upload_factor *= UPLOAD_BACKOFF
            link.session.close(f"the node was silent for {now - heard_at:.1f} s")
        elif now >= heard_at + options.ping_after_s and not link.pinged:
            link.ping()

    def next_check(self, link: Link | None, options: ClientOptions) -> float:
        if link is None or not link.is_active:
            return inf
        silence_s = self._silence_s_max(link, options) if link.pinged else options.ping_after_s
        return link.received_at + silence_s

    def _silence_s_max(self, link: Link, options: ClientOptions) -> float:
        upload_s = link.large_bytes / options.line_bytes_per_s_min
        return options.silence_s_max + upload_s * self._upload_factor
