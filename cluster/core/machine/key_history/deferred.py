"""Replaced values that the key history has in memory, until the node has time to write them.

Writing a large value costs about three times as much as freeing it, so an entry that replaces many
would stall the node. Their rows are written without them, and the node adds the values in slices
before it commits the entry or applies the next one. The committed state is therefore the same as
if they had been written at once. Until then, queries find them through an SQL function.
"""

import weakref
from math import inf
from typing import Final

import apsw

SLICE_BYTES: Final = 2 << 20
"""What an entry copies at once, and what each later step writes: about 10 ms."""

_DEFERRED: Final = "iif(old_mod IS NULL, NULL, deferred_value(revision))"
OLD_VALUE: Final = f"coalesce(old_value, {_DEFERRED})"
"""The SQL for the value that a row of the history replaced."""
OLD_VALUE_BYTES: Final = f"coalesce(length(old_value), length({_DEFERRED}))"
"""The same for its size, without reading a stored value."""


def register(connection: apsw.Connection) -> None:
    """Allow those expressions on a connection that sees only committed rows."""
    connection.create_scalar_function("deferred_value", lambda *_: None, 1)


class DeferredValues:
    """The deferred values of the connection that applies entries."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self.by_revision: dict[int, bytes] = {}  # of their rows, in ascending order
        # A cycle through an SQL function is never collected, and would keep the connection open.
        values = weakref.proxy(self)
        connection.create_scalar_function(
            "deferred_value", lambda *arguments: values.by_revision.get(arguments[0]), 1
        )

    def write(self, bytes_max: float = inf) -> None:
        """Add about this many bytes of values to their rows, which must have been flushed."""
        rest = dict(self.by_revision)  # the old one stays as it is, for `roll_back`
        for revision, value in self.by_revision.items():
            update = "UPDATE key_history SET old_value = ? WHERE revision = ?"
            self._connection.execute(update, (rest.pop(revision), revision))
            if (bytes_max := bytes_max - len(value)) <= 0:
                break
        self.by_revision = rest

    def roll_back(self, by_revision: dict[int, bytes], revision: int) -> None:
        """Return to a savepoint, given `by_revision` and the state's revision at that time."""
        self.by_revision = by_revision
        while by_revision and next(reversed(by_revision)) > revision:
            by_revision.popitem()
