"""A psycopg connection that times out if the server stops responding.

libpq has no such timeout. TCP keepalives do not help, because the kernel answers them for a frozen
server or pooler.
"""

import time
from collections.abc import Generator
from typing import Any

import psycopg

_Exchange = Generator[Any, Any, Any]


class TimedConnection(psycopg.Connection[Any]):
    """Closes itself and raises OperationalError if a response takes too long."""

    read_timeout_s = float("inf")

    def wait(self, gen: _Exchange, *args: Any, **kwargs: Any) -> Any:
        return super().wait(self._with_deadline(gen), *args, **kwargs)

    def _with_deadline(self, exchange: _Exchange) -> _Exchange:
        """psycopg resumes an exchange at intervals, also while its socket is not ready."""
        deadline = time.monotonic() + self.read_timeout_s
        ready = None
        try:
            while ready or time.monotonic() < deadline:
                ready = yield exchange.send(ready)
        except StopIteration as end:
            return end.value
        self.close()
        raise psycopg.OperationalError(f"no response for {self.read_timeout_s} s (read_timeout)")
