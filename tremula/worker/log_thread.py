"""Run the supervisor's log handlers in a thread, so that a blocked one stops no time limit.

The nodes' non-blocking streams would not do: jobs write to the same pipe, and may fill it between
the poll and the write, and a Django project has handlers that send mail.
"""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from queue import SimpleQueue
from typing import Final

RECORDS_MAX: Final = 10_000  # further ones are dropped
_LOGGERS: Final = ("tremula.jobs", "tremula.client", "tremula.tls")


@contextmanager
def log_in_thread() -> Iterator[None]:
    """Hand our records to a thread, and wait after the block until it has written them."""
    records: SimpleQueue[logging.LogRecord | None] = SimpleQueue()

    def defer(record: logging.LogRecord) -> bool:
        if records.qsize() < RECORDS_MAX:
            records.put(record)
        return False

    def write() -> None:
        while (record := records.get()) is not None:
            with suppress(Exception):  # a handler that fails must not end the log
                logging.getLogger(record.name).callHandlers(record)

    thread = threading.Thread(target=write, name="tremula-log", daemon=True)
    thread.start()
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(defer)
    try:
        yield
    finally:
        for name in _LOGGERS:
            logging.getLogger(name).removeFilter(defer)
        records.put(None)
        thread.join()
