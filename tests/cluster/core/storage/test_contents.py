"""The hash of the stored rows: equal for equal rows, and different after any change."""

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from cluster.core.machine import state
from cluster.core.machine.dense_copy import copy_rows
from cluster.core.machine.operations import VERSION
from cluster.core.storage import contents
from cluster.core.storage.contents import hash_slice
from cluster.core.storage.divergence import compare_digests
from tests.cluster.core.storage.lost_writes import lose_write
from tests.harness.paths import ROOT

GOLDEN = ROOT / "tests" / "golden"


def test_every_table_and_index_is_read_in_its_own_order() -> None:
    """No query of any tree scans or sorts more than it returns, so a slice stays cheap."""
    connection = state.open_state(state.MEMORY)
    state.store_entry_version(connection, VERSION)
    trees = list(contents.trees(connection))
    tables = connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").get
    assert set(tables) - {tree.name for tree in trees} == contents.LOCAL_TABLES
    for tree in trees:
        for depth in range(len(tree.key) + 1):
            query, bindings = tree.select(tree.columns, [1] * depth)
            plan = " ".join(
                str(r[3]) for r in connection.execute(f"EXPLAIN QUERY PLAN {query}", bindings)
            )
            assert "TEMP B-TREE FOR ORDER BY" not in plan, query
            assert depth == 0 or plan.startswith("SEARCH"), query


def test_slices_cover_every_row_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also in an index whose keys repeat and have NULLs, wherever a slice ends."""
    connection = state.open_state(state.MEMORY)
    rows = [(n % 3, n, None if n % 2 else n % 5) for n in range(60)]
    connection.executemany("INSERT INTO competing_waiting VALUES(?, ?, 0, ?, 0, NULL, NULL)", rows)
    monkeypatch.setattr(contents, "ROW_BYTES", 10**6)  # so that the sizes count the rows
    whole: list[int] = []
    hash_slice(connection, [], on_step=whole.append)
    monkeypatch.setattr(contents, "STEP_ROWS_FIRST", 3)
    sliced: list[int] = []
    position = hash_slice(connection, [], 1, sliced.append).following
    while position is not None:
        position = hash_slice(connection, position, 5 * 10**6, sliced.append).following
    assert sum(sliced) // 10**6 == sum(whole) // 10**6 > 2 * len(rows)


def test_every_byte_of_a_value_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Values are joined as text, which must not end at a zero byte or an invalid character."""
    monkeypatch.setattr(contents, "STEP_BYTES", 1)
    connection = state.open_state(state.MEMORY)
    values = [b"", b"\0a", b"\0b", b"\0", b"\x80", b"\x81", bytes(9_000) + b"a", bytes(9_001)]
    digests = set()
    for value in values:
        for key in "ab":
            connection.execute(
                "REPLACE INTO kv VALUES(unicode(?1), ?1, 1, 1, 1, NULL, ?2)", (key, value)
            )
        digests.add(hash_slice(connection, []).digest)
    assert len(digests) == len(values)


@pytest.mark.slow
@pytest.mark.parametrize("folder", sorted(GOLDEN.glob("format-*")), ids=lambda path: path.name)
def test_a_rewritten_file_has_the_same_hash(folder: Path, tmp_path: Path) -> None:
    """Defragmentation and erasure rewrite the file of one node at a time."""
    shutil.copy(folder / "state.db", tmp_path)
    with closing(state.open_state(tmp_path / "state.db")) as connection:
        before = hash_slice(connection, [])
        copy_rows(connection, tmp_path / "copy.db")
    with state.connected(tmp_path / "copy.db") as copy:
        assert hash_slice(copy, []) == before


@pytest.mark.parametrize("tree", ["kv", "sqlite_autoindex_kv_1"])
def test_a_lost_write_changes_the_hash(tree: str, tmp_path: Path) -> None:
    """The page is valid and has the right checksum, whether it is a table's or an index's."""
    path = tmp_path / "state.db"
    insert = "INSERT INTO kv VALUES(NULL, ?, 1, 1, 1, NULL, x'00')"
    with closing(state.open_state(path)) as connection:
        connection.execute(insert, ("old",))
    old = path.read_bytes()
    with closing(state.open_state(path)) as connection:
        connection.execute(insert, ("new",))
        before = hash_slice(connection, [])
    lose_write(path, old, tree)
    with state.connected(path) as connection:
        state.verify_pages(connection)
        assert hash_slice(connection, []) != before


def test_a_copy_has_the_state_of_its_reader(tmp_path: Path) -> None:
    """A copy is compared at the index at which its reader was opened."""
    with closing(state.open_state(tmp_path / "state.db")) as writer:
        with state.connected(tmp_path / "state.db") as reader:
            reader.execute("BEGIN")
            before = hash_slice(reader, [])
            writer.execute("UPDATE meta SET applied_index = 2")
            copy_rows(reader, tmp_path / "copy.db")
        with state.connected(tmp_path / "copy.db") as copy:
            assert hash_slice(copy, []) == before != hash_slice(writer, [])


@pytest.mark.parametrize(
    ("digests", "is_confirmed", "is_outvoted", "is_disputed"),
    [
        ("xxy", True, False, False),
        ("xyy", False, True, True),
        ("xy-", False, False, True),
        ("xyz", False, False, True),
        ("x--", False, False, False),
        ("xy-y", False, False, True),  # a learner has no vote
    ],
)
def test_only_a_quorum_of_voters_decides(
    digests: str, is_confirmed: bool, is_outvoted: bool, is_disputed: bool
) -> None:
    """Node a judges itself. A dash is a node that abstains."""
    sent = {n: d.encode() for n, d in zip("abcd", digests, strict=False) if d != "-"}
    verdict = compare_digests("a", sent, ["a", "b", "c"], 2)
    found = verdict.is_confirmed, verdict.is_outvoted, verdict.is_disputed
    assert found == (is_confirmed, is_outvoted, is_disputed)
