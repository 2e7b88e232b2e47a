"""Copy the rows of a database into a new file that has no free pages and no deleted data.

`VACUUM INTO` does the same, but the checksum VFS adds no checksums to the pages that it writes
before the first one. So the copy gets its first page here, and SQLite then transfers each table and
index in order, as it does for a vacuum.
"""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw

from cluster.core.machine import verified_wal


def copy_rows(
    source: apsw.Connection,
    path: str | Path,
    is_cancelled: Callable[[], bool] = lambda: False,
    syncs: bool = False,
) -> None:
    """Copy one consistent state of `source` into the empty file `path`: that of its read
    transaction, if it has one.

    Blocks. To stop it from another thread, make `is_cancelled` true and interrupt `source`. After
    an apsw.Error, close `source` and delete the copy.
    """
    schema: list[Any] = source.execute(
        "SELECT type, name, sql FROM sqlite_schema WHERE sql IS NOT NULL ORDER BY rowid"
    ).fetchall()
    with closing(apsw.Connection(str(path), vfs=source.open_vfs)) as target:
        target.reserve_bytes(reserve=source.reserve_bytes())
        target.pragma("page_size", source.pragma("page_size"))
        target.pragma("journal_mode", "OFF")
        target.pragma("synchronous", "OFF")
        for name in ("user_version", "application_id"):
            target.pragma(name, source.pragma(name))
        with target:
            for _, _, statement in schema:
                target.execute(statement)
    # A transaction forbids the settings below. An unfinished query keeps its snapshot instead.
    snapshot = source.execute("SELECT name FROM sqlite_schema")
    if source.in_transaction:
        source.execute("COMMIT")
    source.execute("ATTACH ? AS copy", (str(path),))
    source.pragma("journal_mode", "OFF", schema="copy")
    source.pragma("synchronous", "FULL" if syncs else "OFF", schema="copy")
    source.execute("BEGIN")
    snapshot.close()
    for kind, name, _ in schema:
        if is_cancelled():
            raise apsw.InterruptError("the copy was cancelled")
        if kind == "table":
            source.execute(f'INSERT INTO copy."{name}" SELECT * FROM main."{name}"')
    source.execute("COMMIT; DETACH copy")
    verified_wal.verify_frames(source)  # the copy has given them new checksums
