"""A typed job that needs no Django. `tremula-worker receipts` runs it."""

import logging
from datetime import datetime
from pathlib import Path

from tremula import JobContext, job

log = logging.getLogger(__name__)


@job("receipts", timeout="30s", retry_on=[OSError])
def write_receipt(job: JobContext, order: int, paid_at: datetime) -> str:
    path = Path(f".tremula/receipt-{order}.txt")  # a second attempt writes the same file
    path.write_text(f"Order {order} was paid on {paid_at:%d %B %Y}.\n")
    log.info("wrote the receipt of order %d", order)
    return str(path)
