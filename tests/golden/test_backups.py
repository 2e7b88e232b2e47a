"""Tests that backups written by earlier releases can always be restored."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from cluster.cli.app import app
from cluster.core.machine import kv_table, state
from tests.golden.make_backup import PASSPHRASE

BACKUPS = sorted(Path(__file__).parent.glob("backup-*/*.backup"))


@pytest.mark.slow
@pytest.mark.parametrize("backup", BACKUPS, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_a_golden_backup_is_restored(backup: Path, tmp_path: Path) -> None:
    """The restored state is intact, and has the keys of the golden data directories."""
    (config := tmp_path / "node.toml").write_text('[node]\nname = "z"\ndata_dir = "data"\n')
    done = CliRunner().invoke(
        app,
        ["backup", "restore", str(backup), "--config", str(config)],
        env={"TREMULA_BACKUP_PASSPHRASE": PASSPHRASE},
    )
    assert done.exit_code == 0, done.output
    with state.connected(tmp_path / "data/state.db") as connection:
        state.verify(connection)
        rows, _ = kv_table.range_(connection, "key/", "key0", 100)
    expected = {f"key/{n:02}": b"second" if n < 10 else b"first" for n in range(5, 20)}
    assert {row.key: row.value for row in rows} == expected
