"""Work out the values that the increments of a request write, so that veto rules see them.

A veto rule checks a write before it is applied, but an increment names only an amount. `sums` walks
through the writes (*items*) of a request, tracks the content of each key, and turns each increment
into the equivalent put. It does the same for a put with `keep_ttl`, whose expiry is the stored one.

The result is known if it follows from the stored value, and from earlier writes that are certain to
be applied with it. Apply later verifies that the stored value is unchanged. An item inside a
transaction has `branch = (transaction, number of the branch)`. After the transaction, the keys that
it may have written are `Unknown`. Pure code, no I/O.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from cluster.core.machine import kv_table
from cluster.features.etcd.vetoes import KeptExpiry
from cluster.features.vetoes.proposed_changes import KEY_OPERATIONS, ProposedItem
from hooks.vetoes.rule import Operation
from tremula.values.counters import incremented


class MustSplit(Exception):
    """An increment follows a write of its key that apply may reject on its own."""


class Unknown(NamedTuple):
    """Why the value of a key cannot be known before the request is applied."""

    reason: str


class KeyContent(NamedTuple):
    """A key's value, and the arguments of a put that keep its expiry."""

    value: bytes | None
    ttl_ms: Any = None
    lease: Any = None


AFTER_BRANCH: Final = Unknown("an earlier transaction may or may not write the key")
AFTER_REWRITE: Final = Unknown("a rule may rewrite an earlier put of the key")
IN_SCHEDULE: Final = Unknown("a schedule applies it later")
_MISSING: Final = KeyContent(None)
_NOT_A_COUNTER: Final = b""


def stored_content(row: kv_table.KeyRow | None) -> KeyContent:
    """Return the content of a stored key, without keeping a value that is not a counter."""
    if row is None:
        return _MISSING
    expiry = None if row.expires_ms is None else KeptExpiry(row.expires_ms)
    return _add(KeyContent(row.value, expiry, row.lease), 0)


def sums(
    items: list[ProposedItem],
    stored: Callable[[str], KeyContent | Unknown],
    may_be_rewritten: Callable[[str], bool],
) -> Iterator[tuple[int, list[Any] | Unknown | None]]:
    """Yield the index of each item that keeps a TTL, and the arguments of an equal plain put.

    `items` are applied together or not at all. None stands for an increment that apply rejects.
    """
    certain: dict[str, KeyContent | Unknown] = {}  # whichever branches are taken
    in_branch: dict[tuple[object, str], KeyContent | Unknown] = {}
    transaction: int | None = None
    for index, item in enumerate(items):
        if item.operation not in KEY_OPERATIONS:
            continue
        key, branch = item.about, item.branch
        current = None if branch is None else branch[0]
        if current != transaction:
            certain |= {changed: AFTER_BRANCH for _, changed in in_branch}
            in_branch = {}
            transaction = current
        if not item.keeps_ttl:
            content: KeyContent | Unknown = _written(item)
        else:
            content = in_branch.get((branch, key)) or certain.get(key) or stored(key)
            if isinstance(content, KeyContent):
                content = _written_over(content, item)
            yield index, _as_put(item, content)
        if item.amount is None and item.operation == Operation.PUT and may_be_rewritten(key):
            content = AFTER_REWRITE
        if branch is None:
            certain[key] = content
        else:
            in_branch[branch, key] = content


def _written(item: ProposedItem) -> KeyContent:
    """Return the content of a key after a put or a delete."""
    if item.operation == Operation.DELETE:
        return _MISSING
    _, value, ttl_ms, _, lease = [*item.args, None, None, None, None][:5]
    return KeyContent(value if isinstance(value, bytes) else _NOT_A_COUNTER, ttl_ms, lease)


def _written_over(old: KeyContent, item: ProposedItem) -> KeyContent:
    """Return the content of a key after a write whose TTL or lease applies only to a new key."""
    new = _written(item)
    value = new.value if item.amount is None else _add(old, item.amount).value
    return (new if old.value is None else old)._replace(value=value)


def _add(content: KeyContent, amount: int) -> KeyContent:
    try:
        return content._replace(value=incremented(content.value, amount))
    except ValueError:
        return content._replace(value=_NOT_A_COUNTER)


def _as_put(item: ProposedItem, content: KeyContent | Unknown) -> list[Any] | Unknown | None:
    if isinstance(content, Unknown):
        return content
    if item.amount is not None and content.value == _NOT_A_COUNTER:
        return None
    return [item.about, content.value, content.ttl_ms, None, content.lease]
