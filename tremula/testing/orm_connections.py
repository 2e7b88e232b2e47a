"""Close the database connections that jobs open through Django in a test's process."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tremula.runtime.calls.logs import CURRENT


@contextmanager
def closing_job_connections() -> Iterator[None]:
    """Each belongs to another thread, and would keep the test database from being dropped."""
    if "django" not in sys.modules:
        yield
        return
    from django.db.backends.signals import connection_created

    opened = set()

    def remember(connection: Any, **details: object) -> None:
        if CURRENT.get(None) is not None:
            opened.add(connection)

    connection_created.connect(remember)
    try:
        yield
    finally:
        connection_created.disconnect(remember)
        for connection in list(opened):
            connection.inc_thread_sharing()
            connection.close()
            connection.dec_thread_sharing()
