"""The copy of the state in steps, between which a backup rests or stops."""

from pathlib import Path

import pytest

from cluster.core.machine import state
from cluster.core.storage.throttle import Stopped

ROWS = 20_000


@pytest.fixture(params=["dense", "sparse"])
def source(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A state that takes several steps. One with many free pages is copied row by row."""
    connection = state.open_state(tmp_path / "state.db")
    connection.execute("CREATE TABLE t(n, padding); CREATE TABLE gone(padding)")
    numbers = "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < ?)"
    connection.execute(f"{numbers} INSERT INTO t SELECT 0, zeroblob(250) FROM s", (ROWS,))
    if request.param == "sparse":
        connection.execute("INSERT INTO gone VALUES(zeroblob(5000000)); DELETE FROM gone")
    connection.close()
    return tmp_path / "state.db"


@pytest.mark.slow
def test_writes_between_the_steps_are_not_copied(source: Path, tmp_path: Path) -> None:
    """They neither mix into the copy nor make it start over."""
    with state.connected(source) as reader, state.connected(source) as writer:

        def write() -> None:
            writer.execute("UPDATE t SET n = n + 1 WHERE rowid IN (1, ?)", (ROWS,))

        state.backup(reader, tmp_path / "copy", write)
        assert writer.execute("SELECT max(n) FROM t").get >= 2
    with state.connected(tmp_path / "copy") as copy:
        state.verify(copy)
        assert copy.execute("SELECT count(*), max(n) FROM t").get == (ROWS, 0)


def test_a_step_can_stop_the_copy(source: Path, tmp_path: Path) -> None:
    """Its exception reaches the caller."""

    def stop() -> None:
        raise Stopped

    with state.connected(source) as reader, pytest.raises(Stopped):
        state.backup(reader, tmp_path / "copy", stop)
