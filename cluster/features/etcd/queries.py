"""The requests that read keys and the cluster's state for etcd's clients.

A single key is read at once. A range is returned as `PostponedRead`, which makes the client port
queue it: a cheap page is read on the event loop (`Kind.PAGE`), and a long scan in a thread
(`Kind.SEARCH`).

A page is `(revision, term, rows, more, total, options for the next page)`. In key order, the next
page normally starts `after` the last key. Otherwise it must `skip` the earlier rows. To avoid
sorting again for each page, the sorted list of row ids (the *order*) is cached in `context.orders`.
`bounds` has the oldest (`floor`) and the newest (`head`) revision at which keys can be read.
"""

from collections.abc import Hashable
from functools import partial
from typing import Any, Final

import apsw

from cluster.core.machine import state
from cluster.core.machine.key_history import history
from cluster.core.server.context import PostponedRead, ReadContext
from cluster.features.etcd import items, ranges
from tremula.errors import LimitExceeded, Rejected
from tremula.limits.keys import ETCD_GET_BYTES_MAX, ETCD_GET_KEYS_MAX, INTEGER_MAX
from tremula.requests import Kind
from tremula.values.rejection import Rejection

PASSED_ROWS_MAX: Final = 5_000
COUNTED_KEYS_MAX: Final = 50_000
"""A page that scans more rows, or counts more keys in the index, is read in a thread."""


def get(context: ReadContext, keys: list[bytes]) -> object:
    """Serve `etcd.get`. Hot path."""
    if len(keys) > ETCD_GET_KEYS_MAX:
        raise LimitExceeded("etcd_get_keys", len(keys), ETCD_GET_KEYS_MAX)
    machine = context.machine
    if (bounds := machine.history_bounds) is None:
        return history.OFF
    rows = []
    size = 0
    for key in keys:
        row = ranges.get(machine.connection, key)
        rows.append(row)
        size += len(row.value) if row else 0
        if size > ETCD_GET_BYTES_MAX:
            break
    return bounds.head, machine.applied_term, rows


def range_(context: ReadContext, key: bytes, end: bytes | None, given: Any) -> object:
    """Serve `etcd.range`: read a single key immediately, and queue anything else. Hot path."""
    options = ranges.Options.parse(given)
    if isinstance(options, Rejection):
        return options
    if not key:
        return items.EMPTY_KEY
    if end or not options.is_plain:
        return PostponedRead(Kind.PAGE, partial(_page, context, key, end or b"", options))
    machine = context.machine
    if (bounds := machine.history_bounds) is None:
        return history.OFF
    rows = [found] if (found := ranges.get(machine.connection, key)) else []
    return bounds.head, machine.applied_term, rows, False, len(rows), None


def _page(context: ReadContext, key: bytes, end: bytes, options: ranges.Options) -> object:
    """Read a page of a range now if that is cheap, and otherwise postpone it to a thread."""
    read = partial(_read_page, context, key, end, options)
    connection = context.machine.connection
    in_index_order = options.sort == "key" and not (options.is_filtered or options.skip)
    keys_max = COUNTED_KEYS_MAX if in_index_order else PASSED_ROWS_MAX
    needed = options.positions_needed(context.limits.page_rows_max)
    if options.skip and (order := context.orders.find(_query(key, end, options), needed)):
        return read(connection, order)
    is_long = (
        options.sort == "value"
        or _is_far_back(connection, options.revision)
        or (
            not (in_index_order and options.after)  # such a page counts nothing
            and ranges.count_keys(connection, key, end, keys_max) > keys_max
        )
    )
    return PostponedRead(Kind.SEARCH, read) if is_long else read(connection)


def _is_far_back(connection: apsw.Connection, revision: int) -> bool:
    """Check whether a read at this revision would scan too many later changes."""
    return ranges.count_later(connection, revision, PASSED_ROWS_MAX) > PASSED_ROWS_MAX


def _query(key: bytes, end: bytes, options: ranges.Options) -> Hashable:
    """Return the key under which all pages of one range find their cached order."""
    return key, end, options._replace(skip=0, limit=0)


def _read_page(
    context: ReadContext,
    key: bytes,
    end: bytes,
    options: ranges.Options,
    connection: apsw.Connection,
    order: bytes | None = None,
) -> object:
    """Read a page on the node's connection, or in a thread on a snapshot."""
    bounds, limits = history.bounds(connection), context.limits
    if bounds is None:
        return history.OFF
    if options.revision and (problem := bounds.problem(options.revision)):
        return problem
    revision = options.revision or bounds.head
    current = options._replace(revision=0) if revision == bounds.head else options
    query = _query(key, end, options._replace(revision=revision))
    wanted = options.positions_needed(INTEGER_MAX)  # one scan orders this page and all later ones
    is_new = order is None
    if is_new and (options.skip or options.sort != "key") and not options.count_only:
        if isinstance(found := ranges.read_order(connection, key, end, current, wanted), Rejection):
            return found
        order = found
    sizes = limits.page_rows_max, limits.page_bytes_max
    page = ranges.read(connection, key, end, current, *sizes, order)
    if isinstance(page, Rejection):
        return page
    # If the client wants more rows, build the options with which it requests the next page.
    following, count = None, len(page.kvs)
    if page.more and count != options.limit:
        rest = options._replace(revision=revision, limit=options.limit and options.limit - count)
        if options.sort == "key" and not (options.skip or _is_far_back(connection, revision)):
            following = rest._replace(after=page.kvs[-1].key)._asdict()
        else:
            following = rest._replace(skip=options.skip + count)._asdict()
        if order is not None and is_new:
            context.orders.add(query, order, wanted)
    elif options.skip:
        context.orders.forget(query)
    return bounds.head, context.machine.applied_term, *page, following


def hash_keys(context: ReadContext, revision: int | None, connection: apsw.Connection) -> object:
    """Serve `etcd.hash`."""
    if (bounds := history.bounds(connection)) is None:
        return history.OFF
    if revision and (problem := bounds.problem(revision)):
        return problem
    return {
        "node": context.node.name,
        "revision": bounds.head,
        "compact_revision": bounds.floor,
        "hash": ranges.hash_all(connection, revision or bounds.head),
    }


def status(context: ReadContext) -> dict[str, Any]:
    """Serve `etcd.status`. As in etcd it needs no grant, so it has no names or addresses."""
    machine = context.machine
    if (bounds := machine.history_bounds) is None:
        raise Rejected.of(history.OFF)
    size_bytes, free_bytes = state.sizes(machine.connection)
    return {
        "revision": bounds.head,
        "term": machine.applied_term,
        "compact_revision": bounds.floor,
        "applied_index": machine.applied_index,
        "size_bytes": size_bytes,
        "used_bytes": size_bytes - free_bytes,
        "alarms": len(machine.alarms),
    }
