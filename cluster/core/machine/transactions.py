"""Several changes in one operation: `batch` (unconditional) and `txn` (compare, then, else).

Both are atomic: the shape of everything is checked before anything is written, and where the state
can still refuse an item (an expected revision) or a result can grow too large, the writes run
under a savepoint. Items see what earlier items of the same operation wrote.

The cost of an item is bounded by its size in the request, except for reads: a few bytes can
request thousands of rows. So reads have a budget, and effects, which have no result, skip them.

    item         arguments                                       result
    put          key, value, ttl_ms?, expected_revision?,        revision
                 lease?, keep_ttl?
    delete       key, expected_revision?                         revision, 0 if there was nothing
    increment    key, amount?, ttl_ms?, lease?                   the new row
    publish      topic, key, payload, content_type?, headers?,   revision
                 options?
    emit         topic, key, payload, content_type, headers,     revision
                 options, timeout_ms
    get          key                                             row or nil
    range        start, end?, limit?, after?, keys_only?         [[row, ...], more]

A row is `[key, value, create_revision, mod_revision, version, expires_ms]`, followed by the lease
if the key has one. Features add items and fields to compare (plugins.py).
"""

from collections.abc import Callable
from functools import cache
from operator import eq, ge, gt, itemgetter, le, lt, ne
from typing import Any, Final, NamedTuple

from cluster.core.machine import compared_values, counters, kv, kv_table, replies
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.core.machine.plugins import plugins
from cluster.core.machine.publishing import (
    is_conditional,
    leading_events,
    publish,
    publish_item_problem,
    publish_later,
    publish_plain,
)
from tremula.events import sources
from tremula.events.event import Meta, compress_meta, expand_meta
from tremula.limits.keys import (
    BATCH_OPERATIONS_MAX,
    INTEGER_MAX,
    KEY_BYTES_MAX,
    RANGE_ROWS_MAX,
    TXN_COMPARED_BYTES_MAX,
    TXN_COMPARES_MAX,
    TXN_EXPIRED_ROWS_MAX,
    TXN_RESULT_BYTES_MAX,
    TXN_ROWS_MAX,
)
from tremula.requests import REQUESTS
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection
from tremula.values.traceparent import normalized

BOUNDED_SINCE: Final = 4
"""The entry version from which rows are limited, and not only the bytes of the result."""
FEWER_ROWS_SINCE: Final = 10
BULK_ITEMS_MIN: Final = 8  # in a shorter transaction, publishing events together gains nothing
_OLDER_ROWS_MAX: Final = 20_000
MIXED_BATCH_SINCE: Final = 10
"""The entry version from which a batch takes the same items as a transaction."""
MORE_ITEMS_SINCE: Final = 11
"""The entry version from which `publish_later` and `respond` are items too."""
_STORING: Final = ("put", "increment")


def batch(apply: ApplyContext, items: Any) -> list[int] | Rejection:
    """`batch [[item, ...]]` -> [first_revision, count of events]."""
    known = _txn_items(apply.version)
    if apply.version < MIXED_BATCH_SINCE:
        known = _KEY_ITEMS
    problem = _items_problem(apply, items, "batch", known)
    if problem is not None:
        return problem
    budget = _Budget(apply)
    budget.is_result_needed = False  # a batch returns no rows, so its reads are skipped

    def write() -> list[int] | Rejection:
        kv.delete_expired(apply, (item[1] for item in items if item[0] in _STORING))
        first = apply.revision + 1
        for name, *args in items:
            result = (
                kv.store(apply, *args) if name == "put" else known[name].run(apply, budget, args)
            )
            if result.__class__ is Rejection:
                return result
        return [first, apply.revision + 1 - first]

    return apply.atomically(write) if _may_be_rejected(items) else write()


def txn(
    apply: ApplyContext, compares: Any, thens: Any, elses: Any = None, traceparents: Any = None
) -> list[Any] | Rejection:
    """`txn [compares, thens, elses, traceparents]` -> [succeeded, [result of each item run]]."""
    elses = elses if elses is not None else []
    known = _txn_items(apply.version)
    is_long = thens.__class__ is list and BULK_ITEMS_MIN <= len(thens) <= BATCH_OPERATIONS_MAX
    events = leading_events(thens, apply.version) if is_long and traceparents is None else []
    if events:  # the leading plain publishes are emitted together, which is faster
        thens = thens[len(events) :]
    problem = (
        _compares_problem(apply, compares)
        or _items_problem(apply, thens, "txn", known, empty=True)
        or _items_problem(apply, elses, "txn", known, empty=True)
        or _traceparents_problem(traceparents, thens)
    )
    if problem is not None:
        return problem
    budget = _Budget(apply)
    succeeded = all(_evaluate_compare(apply, compare, budget) for compare in compares)
    if budget.compared_bytes < 0:
        return Rejection(
            "limit_exceeded",
            f"txn: its compares read more than {TXN_COMPARED_BYTES_MAX} bytes of values",
        )
    items = thens if succeeded else elses
    meta = apply.meta

    def run() -> list[Any] | Rejection:
        first, count = publish_plain(apply, events) if events and succeeded else (0, 0)
        results: list[Any] = list(range(first, first + count))
        for number, (name, *args) in enumerate(items):
            if traceparents and succeeded:
                apply.meta = _with_traceparent(meta, traceparents[number])
            result = known[name].run(apply, budget, args)
            if result.__class__ is Rejection:
                return result
            results.append(result)
        return [succeeded, results]

    apply.compared_keys.update(map(itemgetter(0), compares))
    result = apply.atomically(run) if _may_be_rejected(items) else run()
    apply.compared_keys.clear()
    apply.meta = meta
    return result


def _traceparents_problem(traceparents: Any, items: list[Any]) -> Rejection | None:
    if traceparents is None:
        return None
    if traceparents.__class__ is not list or len(traceparents) != len(items):
        return malformed("txn: expected one traceparent, or nil, for each item of success")
    if any(each != normalized(each) for each in traceparents):
        return malformed("txn: a traceparent is 00-<32 hex digits>-<16 hex digits>-<2 hex digits>")
    return None


def _with_traceparent(meta: Meta | None, traceparent: str | None) -> Meta | None:
    actor, correlation_id, causation_id, hops, default = expand_meta(meta)
    source = sources.in_meta(meta)
    return compress_meta(actor, correlation_id, causation_id, hops, traceparent or default, source)


class _Budget:
    """The remaining read budget of one transaction."""

    __slots__ = (
        "_expired_count",
        "compared_bytes",
        "expired_rows",
        "expired_until_ms",
        "is_result_needed",
        "result_bytes",
        "rows",
        "rows_max",
    )

    def __init__(self, apply: ApplyContext) -> None:
        self.expired_until_ms = kv.over_ms(apply.steady_ms, apply.version)
        self.is_result_needed = apply.is_result_needed
        self.rows = self.rows_max = TXN_ROWS_MAX
        self.compared_bytes = TXN_COMPARED_BYTES_MAX
        self.expired_rows = TXN_EXPIRED_ROWS_MAX
        self.result_bytes = TXN_RESULT_BYTES_MAX
        self._expired_count: int | None = None
        if apply.version < FEWER_ROWS_SINCE:
            _released_widen(self, apply.version)

    def charge_expired(self, apply: ApplyContext) -> Rejection | None:
        """Charge a range for skipping expired keys that are still stored: at worst all of them."""
        if self._expired_count is None:
            self._expired_count = kv_table.count_expired(
                apply.connection, self.expired_until_ms, TXN_EXPIRED_ROWS_MAX + 1
            )
        self.expired_rows -= self._expired_count
        if self.expired_rows >= 0:
            return None
        return Rejection(
            "limit_exceeded",
            "txn: its ranges cover too many keys that have just expired; try again",
        )

    def charge_row(self, *rows: kv_table.KeyRow) -> Rejection | None:
        """Charge for rows in the result."""
        self.result_bytes -= sum([len(row.key) + len(row.value or b"") for row in rows])
        if self.result_bytes >= 0:
            return None
        return Rejection(
            "limit_exceeded", f"txn: its reads return more than {TXN_RESULT_BYTES_MAX} bytes"
        )


def _get(apply: ApplyContext, budget: _Budget, args: list[Any]) -> list[Any] | Rejection | None:
    if not budget.is_result_needed:
        return None
    row = kv_table.get_cached(apply, args[0], budget.expired_until_ms)
    if row is None:
        return None
    return budget.charge_row(row) or list(row)


def _range(apply: ApplyContext, budget: _Budget, args: list[Any]) -> list[Any] | Rejection | None:
    if not budget.is_result_needed:
        return None
    problem = budget.charge_expired(apply)
    if problem is not None:
        return problem
    start, end, limit, after, keys_only = args + [None] * (5 - len(args))
    limit = RANGE_ROWS_MAX if limit is None else min(limit, RANGE_ROWS_MAX)
    # One row beyond the budget is enough to detect that it is exceeded.
    rows, more = kv_table.range_(
        apply.connection, start, end, min(limit, budget.rows + 1), after, bool(keys_only),
        expired_until_ms=budget.expired_until_ms,
    )  # fmt: skip
    budget.rows -= len(rows)
    if budget.rows < 0:
        return Rejection("limit_exceeded", f"txn: its ranges scan more than {budget.rows_max} rows")
    return budget.charge_row(*rows) or [list(map(list, rows)), more]


def _get_problem(apply: ApplyContext, args: list[Any]) -> Rejection | None:
    if _is_key(args[0]):
        return None
    return malformed("get: the key must be a string within the size limit")


def _range_problem(apply: ApplyContext, args: list[Any]) -> Rejection | None:
    start, end, limit, after, keys_only = args + [None] * (5 - len(args))
    for bound in (start, end, after):
        if not (bound is None or is_text(bound, KEY_BYTES_MAX + 4)):  # as of prefix_range
            return malformed("range: start, end and after must be strings within the size limit")
    if start is None:
        return malformed("range: start must be a string")
    if not (limit is None or is_count(limit, 1)):
        return malformed("range: limit must be a positive integer")
    if not (keys_only is None or keys_only.__class__ is bool):
        return malformed("range: keys_only must be true or false")
    return None


def _put_problem(apply: ApplyContext, args: list[Any]) -> Rejection | None:
    key, value, ttl_ms, expected_revision, lease, keep_ttl = args + [None] * (6 - len(args))
    return kv.put_problem(apply, key, value, ttl_ms, expected_revision, lease, keep_ttl)


def _delete_problem(apply: ApplyContext, args: list[Any]) -> Rejection | None:
    return kv.delete_problem(args[0], args[1] if len(args) > 1 else None)


class _Item(NamedTuple):
    """A kind of item in a batch or a transaction."""

    arguments_min: int
    arguments_max: int
    problem: Callable[[ApplyContext, list[Any]], Rejection | None]
    run: Callable[[ApplyContext, _Budget, list[Any]], Any]


_KEY_ITEMS: Final = {
    "put": _Item(2, 4, _put_problem, lambda apply, budget, args: kv.store(apply, *args)),
    "delete": _Item(1, 2, _delete_problem, lambda apply, budget, args: kv.remove(apply, *args)),
}
_FIRST_TXN_ITEMS: Final = {
    **_KEY_ITEMS,
    "publish": _Item(
        3,
        6,
        lambda apply, args: publish_item_problem(args),
        lambda apply, budget, args: publish(apply, *args),
    ),
    "get": _Item(1, 1, _get_problem, _get),
    "range": _Item(1, 5, _range_problem, _range),
}
_INCREMENT: Final = _Item(
    1,
    2,
    lambda apply, args: counters.increment_problem(*args),
    lambda apply, budget, args: counters.add(apply, *args),
)


@cache
def _txn_items(version: int) -> dict[str, _Item]:
    """Return the kinds of items in an entry version, in the order of their introduction."""
    _, most = REQUESTS["put"].argument_counts(version)
    items = {**_FIRST_TXN_ITEMS, "put": _KEY_ITEMS["put"]._replace(arguments_max=most)}
    added: dict[str, Callable[..., Any]] = {"emit": replies.emit, **plugins().txn_items}
    if version >= MORE_ITEMS_SINCE:
        added |= {"publish_later": publish_later, "respond": replies.respond}
    for row in sorted((REQUESTS[name] for name in added), key=lambda row: row.since):
        if row.since <= version:
            items[row.name] = _operation_item(added[row.name], *row.argument_counts(version))
    if REQUESTS["increment"].since <= version:
        _, most = REQUESTS["increment"].argument_counts(version)
        items["increment"] = _INCREMENT._replace(arguments_max=most)
    return items


def _operation_item(function: Callable[..., Any], least: int, most: int) -> _Item:
    """Return the item for an operation that validates its arguments when it runs."""
    return _Item(least, most, lambda *_: None, lambda apply, budget, args: function(apply, *args))


def _items_problem(
    apply: ApplyContext, items: Any, noun: str, known: dict[str, _Item], empty: bool = False
) -> Rejection | None:
    """Validate a list of items, independently of the state."""
    if items.__class__ is not list or not (items or empty):
        return malformed(f"{noun}: expected a list of items")
    if len(items) > BATCH_OPERATIONS_MAX:
        return Rejection("limit_exceeded", f"{noun}: at most {BATCH_OPERATIONS_MAX} items")
    for item in items:
        if item.__class__ is not list or not item or item[0].__class__ is not str:
            return malformed(f"{noun}: an item is a list that starts with its name")
        kind = known.get(item[0])
        if kind is None:
            return malformed(f"{noun}: the items are {', '.join(known)}")
        if not kind.arguments_min <= len(item) - 1 <= kind.arguments_max:
            return malformed(f"{noun}: {item[0]} has the wrong number of arguments")
        problem = kind.problem(apply, item[1:])
        if problem is not None:
            return problem
    return None


def _may_be_rejected(items: list[Any]) -> bool:
    """Check whether the items need a savepoint. Hot path."""
    if set(map(itemgetter(0), items)) == {"put"} and max(map(len, items)) <= 4:
        return False  # only unconditional puts, found without a call for each
    return any(map(_is_conditional, items))


def _is_conditional(item: list[Any]) -> bool:
    """Check whether the state may reject a well-formed item."""
    match item:
        case ["put", _key, _value, _ttl_ms, expected_revision, *lease_options]:
            return expected_revision is not None or any(lease_options)
        case ["delete", _key, expected_revision]:
            return expected_revision is not None
        case ["put" | "delete", *_]:
            return False
        case ["publish", *args]:
            return is_conditional(args)
    return True


_ORDERS: Final = {"=": eq, "!=": ne, "<": lt, ">": gt, "<=": le, ">=": ge}
_REVISIONS: Final = ("create_revision", "mod_revision", "version")  # ordered as by `get_revisions`
_KEY_FIELDS: Final = ("value", "version", "create_revision", "mod_revision", "exists")


@cache
def _fields(version: int) -> tuple[str, ...]:
    added = (name for name, each in plugins().compares.items() if each.since <= version)
    return (*_KEY_FIELDS, *added)


def _compares_problem(apply: ApplyContext, compares: Any) -> Rejection | None:
    if compares.__class__ is not list:
        return malformed("txn: expected a list of compares")
    if len(compares) > TXN_COMPARES_MAX:
        return Rejection("limit_exceeded", f"txn: at most {TXN_COMPARES_MAX} compares")
    return next(filter(None, (_compare_problem(apply, each) for each in compares)), None)


def _compare_problem(apply: ApplyContext, compare: Any) -> Rejection | None:
    fields = _fields(apply.version)
    if compare.__class__ is not list or len(compare) != 4:
        return malformed("txn: a compare is [key, field, operator, operand]")
    key, field, operator, operand = compare
    if not _is_key(key):
        return malformed("txn: the key of a compare must be a string within the size limit")
    if field not in fields:
        return malformed(f"txn: the fields of a compare are {', '.join(fields)}")
    if operator.__class__ is not str or operator not in _ORDERS:
        return malformed(f"txn: the operators of a compare are {' '.join(_ORDERS)}")
    if field == "value":
        is_value = operand.__class__ is bytes and len(operand) <= kv.value_bytes_max(apply.version)
        if not (is_value or compared_values.is_digested(operator, operand, apply.version)):
            return malformed("txn: a value must be compared with bytes within the size limit")
    elif field == "exists":
        if operand.__class__ is not bool or operator not in ("=", "!="):
            return malformed("txn: exists is compared by = or != with true or false")
    elif not is_count(operand):
        return malformed(f"txn: {field} must be compared with a non-negative integer")
    elif field not in _KEY_FIELDS and operator not in ("=", "!="):
        return malformed(f"txn: {plugins().compares[field].usage}")
    return None


def _evaluate_compare(apply: ApplyContext, compare: list[Any], budget: _Budget) -> bool:
    """Evaluate a compare.

    A missing key has revisions and version 0, and no value: every comparison of its value is false.
    """
    if budget.compared_bytes < 0:
        return False  # the transaction is rejected anyway
    key, field, operator, operand = compare
    if field not in _KEY_FIELDS:
        return plugins().compares[field].is_equal(apply, key, operand) is bool(operator == "=")
    if field == "value":
        row = kv_table.get_cached(apply, key, budget.expired_until_ms)
        if row is None:
            return False
        found: Any = row.value
        budget.compared_bytes -= len(found)
        if operand.__class__ is list:
            found = [compared_values.digest(found)]
    else:
        revisions = kv_table.get_revisions(apply, key, budget.expired_until_ms)
        if field == "exists":
            found = revisions is not None
        else:
            found = 0 if revisions is None else revisions[_REVISIONS.index(field)]
    return bool(_ORDERS[operator](found, operand))


def _is_key(value: Any) -> bool:
    return bool(value) and is_text(value, KEY_BYTES_MAX)


def _released_widen(budget: _Budget, version: int) -> None:
    """Before entry version 10, ranges could scan more rows. Before 4, only results had a limit."""
    budget.rows = budget.rows_max = _OLDER_ROWS_MAX
    if version < BOUNDED_SINCE:
        budget.is_result_needed = True
        budget.rows = budget.compared_bytes = budget.expired_rows = INTEGER_MAX
