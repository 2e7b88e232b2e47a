"""The lifetime of a blocking or asyncio client.

A fork does not copy the client's thread, so the first call in a child reopens the client. A client
opened before gunicorn starts its workers therefore works in each of them.
"""

from __future__ import annotations

import threading
import warnings
from collections.abc import Callable

from tremula.client.portal import Portal


class Lifetime:
    """Shared by all parts of a client. The client closes when this is garbage collected."""

    def __init__(self, make: Callable[[], Portal]) -> None:
        """`make` creates a portal, once per process that uses the client."""
        self._make = make
        self._lock = threading.Lock()
        self._portal: Portal | None = None

    @property
    def portal(self) -> Portal:
        """The portal of this process, started on first use."""
        portal = self._portal
        if portal is None or portal.is_inherited:
            with self._lock:
                if self._portal is portal:
                    portal = self._make()
                    portal.start().result()
                    self._portal = portal
                portal = self._portal
        assert portal is not None, "made above"
        return portal

    def close(self, error: BaseException | None = None) -> None:
        """Close the client and wait for it. `error` is the cause, if any."""
        self.portal.stop(error)

    def __del__(self) -> None:
        if self._portal is not None and self._portal.is_open:
            self._portal.stop_soon()  # first, because the warning may be raised as an error
            message = "a client of Tremula was dropped and not closed: use `with`, or its `close()`"
            warnings.warn(message, ResourceWarning, stacklevel=2, source=self)
