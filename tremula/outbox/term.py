"""Deliver rows while one relay is active (docs/adr/0065-sql-outbox.md).

A *term* lasts from a relay's election to its first error. Each batch of rows is one transaction in
the cluster, which commits only while the relay is still elected. It contains the rows' effects and
a *receipt*: a key that lists the rows. The relay deletes them before it writes that key again.

The next term begins by deleting the rows in the receipts. No transaction of the old term can commit
any more, so each row is delivered exactly once. A delivered row that the application has locked is
listed in every receipt until it can be deleted.

If the cluster refuses a batch, it is split until the row at fault is alone. That row is postponed,
or set aside for the operator. A scanned row is (id, nonce, size, effect), where the effect is None
if it is large. Its id and nonce identify it.
"""

import logging
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from itertools import islice
from threading import Event
from typing import Any, Final

import msgpack

from tremula import errors
from tremula.client.api.client import TrioClient
from tremula.client.blocking import BlockingClient
from tremula.client.facades.locks import BlockingHeldLock
from tremula.limits.keys import OUTBOX_BATCH_BYTES_MAX, OUTBOX_BATCH_ROWS_MAX, OUTBOX_ROW_BYTES_MAX
from tremula.outbox.errors import Locked, OutboxError
from tremula.outbox.postponed import PostponedRows
from tremula.outbox.rows import decode
from tremula.outbox.table import POSTPONED, RelayTable, Row

log: Final = logging.getLogger("tremula.outbox")
POSTPONE_S: Final = 1.0
POSTPONE_ROW_S: Final = 0.001  # added for each row, so that retries take a small share of the time
_CAUSED_BY_A_ROW: Final = (
    errors.Rejected, errors.Vetoed, errors.Forbidden, errors.Malformed, errors.LimitExceeded,
    errors.QuotaExceeded, errors.NodeFault,
)  # fmt: skip

Batch = list[tuple[int, int, list[Any]]]  # the id, nonce and operation of each row


class Replaced(Exception):
    """Another relay has become active."""


class RelayTerm:
    """The work of a relay from its election to its first error."""

    def __init__(
        self, client: BlockingClient, table: RelayTable, held: BlockingHeldLock, prefix: str
    ) -> None:
        self._client = client
        self._table = table
        self._held = held
        # With two receipts, one batch is deleted while the next is sent. The first key is free.
        self._receipts = [f"{prefix}/receipt-{number}" for number in range(2)]
        self._refused: dict[str, list[Row]] = defaultdict(list)  # not yet marked, by reason
        self._postponed = PostponedRows()
        self._resume_at = 0.0
        self.locked: Sequence[Row] = []  # delivered, but not yet deleted

    def recover(self) -> None:
        """Finish the work of the previous term."""
        for key in self._receipts:
            entry = self._client.get(key)
            try:
                self._delete(msgpack.unpackb(entry.value) if entry else [])
            except LookupError, TypeError, ValueError:
                raise OutboxError(f"another program has overwritten {key}; delete it") from None
        self._table.resume_postponed()

    def deliver(self, stop: Event) -> Iterator[int]:
        """Deliver the backlog. Yield the number of rows that each request has delivered.

        While one batch is on its way to the cluster, the previous one is deleted, and the next is
        read. `stack` has the batches to send, including the parts of a refused one.
        """
        self._held.check()
        if self.locked:
            self.locked = self._table.delete_unlocked(self.locked)
        if self._postponed.reasons and time.monotonic() >= self._resume_at:
            self._table.resume_postponed()
            self._postponed.next_round()
            self._resume_at = time.monotonic() + POSTPONE_S
        batches = map(self._decode, self._scan())
        stack = [*islice(batches, 1)]
        delivered: Batch = []
        while stack and not stop.is_set():
            batch = self._without_postponed(stack.pop())
            response = self._send(batch) if batch else None
            self._delete(delivered)
            stack = stack or [*islice(batches, 1)]
            try:
                if response is not None:
                    _confirm(response)
            except _CAUSED_BY_A_ROW as error:
                delivered = []
                stack += self._isolate(batch, error)
            else:
                delivered = batch
                self._receipts.reverse()
            yield len(delivered)
        self._delete(delivered)
        self._mark_refused()

    def _delete(self, rows: Sequence[Row]) -> None:
        try:
            self._table.delete(rows)
        except Locked as error:
            self.locked = self._table.delete_unlocked([*self.locked, *rows])
            if len(self.locked) > OUTBOX_BATCH_ROWS_MAX:  # this bounds a receipt
                raise
            log.warning("%d delivered row(s) will be deleted later: %s", len(self.locked), error)

    def _scan(self) -> Iterator[Sequence[Row]]:
        """Yield the rows of each batch. When it resumes, only the last batch may be undeleted."""
        rows = self._table.scan(without=self.locked)
        if not rows and not self._table.is_claimed():
            raise Replaced
        yield from (parts := [*_split(rows)])
        while len(parts) > 1 and not (self._refused or self._postponed.reasons):
            self._table.wait(is_idle=False)
            rows = self._table.scan(without=[*parts[-1], *self.locked])
            yield from (parts := [*_split(rows)])

    def _decode(self, rows: Sequence[Row]) -> Batch:
        row_id, nonce, size, _ = rows[0]
        if size > OUTBOX_ROW_BYTES_MAX:  # such a row is alone
            too_large = errors.LimitExceeded("outbox_row_bytes", size, OUTBOX_ROW_BYTES_MAX)
            self._refused[_reason(too_large)].append((row_id, nonce))
            return []
        if None in [effect for _, _, _, effect in rows]:
            rows = self._table.read(rows)
        batch = []
        for row_id, nonce, _, effect in rows:
            try:
                batch.append((row_id, nonce, decode(effect)))
            except errors.DefiniteError as error:
                self._refused[_reason(error)].append((row_id, nonce))
        return batch

    def _without_postponed(self, batch: Batch) -> Batch:
        """Postpone the rows that would overtake a postponed row."""
        if not self._postponed.reasons:
            return batch
        kept = []
        for row in batch:
            row_id, nonce, operation = row
            if reason := self._postponed.hold(row_id, operation):
                self._refused[reason].append((row_id, nonce))
                self._resume_at += POSTPONE_ROW_S
            else:
                kept.append(row)
        return kept

    def _send(self, batch: Batch) -> Future[Any]:
        """Start the transaction with a batch's effects and its receipt, without waiting."""
        listed = [row[:2] for row in (*self.locked, *batch)]
        receipt = ["put", self._receipts[0], msgpack.packb(listed)]
        items = [*[operation for _, _, operation in batch], receipt]
        return self._client._begin(TrioClient.request, "txn", [[self._held.fence], items, []])

    def _isolate(self, batch: Batch, error: errors.DefiniteError) -> list[Batch]:
        """Return the parts of a refused batch, last first, or decide about its only row."""
        is_unavailable = isinstance(error, errors.Vetoed) and error.is_temporary
        if half := len(batch) // 2:
            # If a veto rule is unavailable, each refusal may take its whole timeout. So try the
            # first row alone, which in a retry is one that the rule covers.
            first = 1 if is_unavailable else half
            return [batch[half:], batch[first:half], batch[:first]]
        if isinstance(error, errors.QuotaExceeded) and error.request_bytes <= error.quota_bytes:
            self._mark_refused()
            raise error
        (row_id, nonce, operation), reason = batch[0], _reason(error)
        if reason not in self._refused:
            _confirm(self._send([]))  # raises if the cluster refuses the relay, and not the row
        is_full = isinstance(error, errors.Rejected) and error.reason == "limit_exceeded"
        if not (is_full or is_unavailable):
            self._refused[reason].append((row_id, nonce))
            return []
        self._postponed.add(row_id, operation, POSTPONED + reason, is_suspect=not is_full)
        self._resume_at = max(self._resume_at, time.monotonic() + POSTPONE_S)
        return [batch]  # now held

    def _mark_refused(self) -> None:
        for reason, rows in self._refused.items():
            self._table.mark(rows, reason)
            hint = "" if reason.startswith(POSTPONED) else "; fix it and run `cluster outbox retry`"
            log.warning("set aside %d row(s) from id %d: %s%s", len(rows), rows[0][0], reason, hint)
        self._refused.clear()


def _split(rows: Sequence[Row]) -> Iterator[Sequence[Row]]:
    start = size = 0
    for end, (_, _, row_size, _) in enumerate(rows):
        size += row_size
        if end > start and (size > OUTBOX_BATCH_BYTES_MAX or end - start == OUTBOX_BATCH_ROWS_MAX):
            yield rows[start:end]
            start, size = end, row_size
    if rows:
        yield rows[start:]


def _confirm(response: Future[Any]) -> None:
    is_active, _ = response.result()
    if not is_active:
        raise Replaced


def _reason(error: Exception) -> str:
    """Describe a refusal in printable ASCII, which every database can store."""
    return (
        "; ".join((str(error), *getattr(error, "__notes__", ()))).encode("unicode_escape").decode()
    )
