"""Undo a write to a state file, as a disk does that acknowledges a write and drops it."""

from pathlib import Path

from cluster.core.machine import state


def lose_write(path: Path, old: bytes, tree: str) -> None:
    """Give the root page of a table or index its content in `old`. No node may use the file."""
    with state.connected(path) as connection:
        query = "SELECT rootpage FROM sqlite_schema WHERE name = ?"
        offset = (connection.execute(query, (tree,)).get - 1) * state.PAGE_BYTES
    page = old[offset : offset + state.PAGE_BYTES]
    assert page != path.read_bytes()[offset : offset + state.PAGE_BYTES], "it was never written"
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(page)
