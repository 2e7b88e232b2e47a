"""Let a task run inside its caller's transaction, as it does in tests."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from django.db import DatabaseError, connections, transaction


def is_test_transaction(connection: Any) -> bool:
    """Return whether only a `TestCase` has begun a transaction, which it never commits."""
    blocks = connection.atomic_blocks
    return bool(blocks) and all(each._from_testcase for each in blocks)


@contextmanager
def savepoints() -> Iterator[None]:
    """Keep a failed query from breaking the transactions that are open."""
    with ExitStack() as stack:
        for connection in connections.all(initialized_only=True):
            if connection.in_atomic_block:
                block = transaction.atomic(connection.alias)
                block._from_testcase = is_test_transaction(connection)
                block.__enter__()
                stack.callback(_release, block)
        yield


def _release(block: Any) -> None:
    """Roll back only if the transaction is broken: in a worker, a failed task keeps its writes."""
    with suppress(DatabaseError):  # Django could not release the savepoint, and has rolled back
        block.__exit__(None, None, None)
