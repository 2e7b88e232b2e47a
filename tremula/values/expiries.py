"""What writes do to the *expiry* of a key, which is its TTL or its lease (docs/adr/0100).

A transaction must say what its put does to the expiry of a key that it has read. If the key had
none, it need not. But its read set validates only values, so another writer may add one before the
commit. The transaction therefore *marks* such a put, and the node lets it keep what it finds.

The mark is a fifth argument that is null, which is applied as a plain put. `keep_ttl` itself would
make veto rules tie each such put to the stored key.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

# The arguments of a put: key, value, ttl_ms, expected_revision, lease, keep_ttl.
_TTL: Final = 2
_LEASE: Final = 4
_KEEP_TTL: Final = 5
_ROW_EXPIRES_MS: Final = 5
_ROW_LEASE: Final = 6  # only the row of a leased key has it


def is_in_row(row: Sequence[Any]) -> bool:
    """Return whether a key has an expiry, given its row or its `Entry`."""
    if row[_ROW_EXPIRES_MS] is not None or len(row) > _ROW_LEASE:
        return True
    return getattr(row, "lease", None) is not None


def is_unstated(arguments: Sequence[Any]) -> bool:
    """Return whether a put has no `ttl`, `lease` or `keep_ttl`. Hot path."""
    if len(arguments) > _TTL and arguments[_TTL] is not None:
        return False
    return len(arguments) <= _LEASE or all(each is None for each in arguments[_LEASE:])


def is_kept(name: str, arguments: Sequence[Any]) -> bool:
    """Return whether a write leaves the expiry of an existing key as it is. Hot path."""
    return name == "increment" or (len(arguments) > _KEEP_TTL and arguments[_KEEP_TTL] is True)


def apply_write(
    expiring: set[str], values: Mapping[str, bytes | None], name: str, arguments: Sequence[Any]
) -> None:
    """Update the keys that have an expiry. `values` are those before the write. Hot path.

    A key that is not in `values` may exist, so a write that would keep its expiry changes nothing.
    """
    key = arguments[0] if arguments else None
    if type(key) is not str:
        return
    if is_kept(name, arguments) and values.get(key, b"") is not None:
        return
    if name == "put":
        given = (*arguments[_TTL : _TTL + 1], *arguments[_LEASE:_KEEP_TTL])
    else:
        given = tuple(arguments[_TTL:])
    if given.count(None) < len(given):
        expiring.add(key)
    else:
        expiring.discard(key)


def marked(arguments: Sequence[Any]) -> tuple[Any, ...]:
    """Return the arguments of an unstated put with the mark."""
    return (*arguments, None, None, None)[:_KEEP_TTL]


def resolve_mark(name: str, arguments: Any) -> Any:
    """Return the arguments of a transaction's effect, with `keep_ttl` for a mark. Hot path."""
    match name, arguments:
        case "put", [_, _, None, _, None]:
            return [*arguments, True]
    return arguments
