"""Match the events of each log entry against the waits, and copy them into the journals.

A workflow run can wait for an event with a topic pattern and a key. `WaitIndex` keeps those pairs
in memory, so that other events cost no query. One event may end very many waits, so a match is
first stored in `workflow_matches`. `deliver_matches` then ends a bounded number of waits, and the
leader's timer (background.py) continues with the rest. Each run gets a copy of the event in its
journal, because retention may remove the original before the run is replayed.
"""

from typing import Final

import msgpack

from cluster.core.machine.access import quota_table
from cluster.core.machine.apply_context import ApplyContext
from cluster.features.workflows import journal, table
from cluster.features.workflows.table import Waiter
from cluster.features.workflows.wait_index import WaitIndex
from pubsub import log
from tremula.limits.workflows import WORKFLOW_SLICE_MAX
from tremula.values.rejection import Rejection
from tremula.workflows.entries import COMPLETED, FAILED, READY

BYTES_PER_ITEM: Final = 32 * 1024  # copying or freeing this much costs about one wake-up
GAP_ERROR: Final = (
    'retention has removed events of "{}" that this wait may have needed: keep them longer, pass'
    " look_back=False, or retry the run to wait without them"
)


def load_index(apply: ApplyContext) -> None:
    query = (
        f"SELECT DISTINCT pattern, key FROM workflow_waits WHERE pattern > '{table.SIGNAL_PATTERN}'"
    )
    for pattern, key in apply.execute(query):
        apply.states[WaitIndex].add(pattern, key)


def match_events(apply: ApplyContext, batch: log.Batch) -> None:
    """Wake the runs that wait for the events of the current log entry. Hot path."""
    index = apply.states[WaitIndex]
    if index.withdrawn:
        index.prune(apply.connection)
    if not index.keys:
        return
    # If all events of the entry have the same topic and key, the batch need not be decoded.
    terms = apply.shared_terms
    events = [terms] if terms else msgpack.unpackb(batch.blob, use_list=False, strict_map_key=False)
    matches = [
        (revision, pattern, key)
        for (pattern, key), revision in index.first_matches(events, batch.first_revision).items()
        if table.next_waiter(apply.connection, pattern, key, revision)
    ]
    if matches:
        apply.connection.executemany("INSERT INTO workflow_matches VALUES(?, ?, ?)", matches)
        deliver_matches(apply, WORKFLOW_SLICE_MAX)


def deliver_matches(apply: ApplyContext, budget: int) -> int:
    """Deliver matched events to their waits in log order. Return what is left of the budget."""
    query = "SELECT * FROM workflow_matches ORDER BY revision, pattern, key LIMIT 1"
    while budget > 0:
        match = apply.execute(query).get
        if match is None:
            break
        revision, pattern, key = match
        budget -= 1
        waiter = table.next_waiter(apply.connection, pattern, key, revision)
        if waiter is not None:
            budget -= _deliver(apply, waiter, pattern, revision) // BYTES_PER_ITEM
        if table.next_waiter(apply.connection, pattern, key, revision) is None:
            apply.execute(
                "DELETE FROM workflow_matches WHERE (revision, pattern, key) = (?, ?, ?)", match
            )
    return budget


def _deliver(apply: ApplyContext, waiter: Waiter, pattern: str, revision: int) -> int:
    """End a wait with an event, and return the event's size."""
    entry = table.entry_at(apply.connection, waiter.run, waiter.number)
    event = apply.event_at(revision)
    if event is None:
        journal.add_failure(apply, entry, GAP_ERROR.format(pattern))
        journal.resolve(apply, entry, FAILED)
        return 0
    entry.revision = revision
    packed = msgpack.packb(event)
    if charge(apply, waiter.payer, packed) is None:
        entry.source = waiter.source
        entry.event = packed
        journal.resolve(apply, entry, COMPLETED)
    else:  # The worker repeats the wait from this revision, and is refused until it fits.
        journal.resolve(apply, entry, READY)
    return event.size_bytes


def charge(apply: ApplyContext, payer: str | None, event: bytes) -> Rejection | None:
    """Count the copy of an event against a worker's quota. A signal is paid for by its sender."""
    account = quota_table.find(apply.connection, payer or "", apply.wall_ms)
    if account is None or apply.charge(payer, 0, len(event)):
        return None
    return account.refusal(len(event))
