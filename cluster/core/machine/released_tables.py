"""Convert tables that an old format created with other columns than today's."""

from collections.abc import Iterator
from contextlib import contextmanager

import apsw


@contextmanager
def converting_tables(connection: apsw.Connection) -> Iterator[None]:
    """Set such tables aside while the block creates today's, and then move their rows over.

    The first states of format 6 have `schedules` without `shown_ms`. `ADD COLUMN` would put it in
    another position than on the nodes that have created the table later.
    """
    query = "SELECT name FROM pragma_table_info('schedules') ORDER BY cid"
    columns = [name for (name,) in connection.execute(query)]
    if not columns or "shown_ms" in columns:
        yield
        return
    connection.execute(
        "CREATE TABLE old_schedules AS SELECT * FROM schedules; DROP TABLE schedules"
    )
    yield
    connection.execute(f"INSERT INTO schedules({', '.join(columns)}) SELECT * FROM old_schedules")
    connection.execute("DROP TABLE old_schedules")
