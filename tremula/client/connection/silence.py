"""Leave a node that stays silent after a ping, or that is slow. No I/O."""

from math import inf
from typing import Final

from tremula.client.connection.call import OTHER, ClientCall
from tremula.client.connection.connector import Connector, Endpoint
from tremula.client.connection.link import Link
from tremula.client.connection.options import ClientOptions

UPLOAD_BACKOFF: Final = 4
"""The factor by which large requests get more time after a link stays silent during their upload.

A proxy that buffers them hides their progress, so a slow link looks like a dead one.
"""
NOTICE_PAUSE_S: Final = 30.0
"""A client that has left a node at its notice ignores further ones for this long."""
LONG_TIMEOUT_PERIOD_S: Final = 300.0
LONG_TIMEOUT_FACTOR: Final = 10
"""After an attempt has timed out, those at that node get this much more time.

That lasts for LONG_TIMEOUT_PERIOD_S, or until the node completes a write quickly.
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


class SlowEndpoints:
    """Leaves a slow node once. A client that comes back has found no better one, and waits."""

    def __init__(self, connector: Connector, options: ClientOptions) -> None:
        self._connector = connector
        self._attempt_timeout_ms = int(options.attempt_timeout_ms)
        self._slow_until: dict[Endpoint, float] = {}
        self._left_at: dict[Endpoint, float] = {}  # after a notice

    def link_up(self, link: Link) -> None:
        link.slow_until = self._slow_until.get(self._connector.endpoint, -inf)
        link.on_slow = self._on_notice

    def on_timeout(self, link: Link, timeout_ms: int) -> None:
        """Count the node as slow if it has completed no write during a whole attempt."""
        now = link.received_at
        if timeout_ms < self._attempt_timeout_ms or now < link.written_at + timeout_ms / 1000:
            return
        if self._may_leave(link):
            link.session.close(f"trying another endpoint: no result within {timeout_ms} ms")
        link.slow_until = self._slow_until[self._connector.endpoint] = now + LONG_TIMEOUT_PERIOD_S

    def on_written(self, link: Link, call: ClientCall) -> None:
        """Return to the usual timeout after a quick write, so that the next delay is noticed."""
        took_ms = call.timeout_ms - (call.deadline - link.received_at) * 1000
        if took_ms < self._attempt_timeout_ms / LONG_TIMEOUT_FACTOR:
            link.slow_until = self._slow_until[self._connector.endpoint] = -inf

    def _on_notice(self, link: Link) -> None:
        endpoint, now = self._connector.endpoint, link.received_at
        if now >= self._left_at.get(endpoint, -inf) + NOTICE_PAUSE_S and self._may_leave(link):
            self._left_at[endpoint] = now
            link.session.close("trying another endpoint: the node is much slower than its peers")

    def _may_leave(self, link: Link) -> bool:
        """Return whether there is another endpoint, and all calls can be repeated there."""
        return len(self._connector.endpoints) > 1 and all(
            call.kind is not OTHER or call.client_id for call in link.pending.values()
        )
