"""docs/runbooks/damaged-state.md"""

import signal
import sqlite3
from contextlib import closing

import pytest

from tests.harness.waiting import until_sync
from tests.runbooks.site import Site


@pytest.mark.full
def test_a_marked_node_repairs_itself(site: Site) -> None:
    """It needs no `member replace`, and has the data afterwards."""
    site.set_up()
    site.run("cluster kv put greeting hello")
    site.follow(
        "damaged-state", "No majority decides", "After a repair", "The damage returns", "Next step"
    )
    assert "hello" in site.run("cluster kv get greeting --endpoints 10.0.0.3:7470")


@pytest.mark.full
def test_two_marked_nodes_are_repaired_from_the_third(site: Site) -> None:
    """They elect it, although neither has a state."""
    site.set_up()
    site.run("cluster kv put greeting hello")
    site.stop("bc")
    site.path("b", "/var/lib/tremula/damaged").touch()
    site.start("b")
    site.follow("damaged-state", "No majority decides", "Next step")
    assert "hello" in site.run("cluster kv get greeting --endpoints 10.0.0.2:7470")


@pytest.mark.slow
def test_a_state_that_another_sqlite_has_opened_is_recovered(site: Site) -> None:
    """Closing it moved the write-ahead file without checksums. The node names the remedy."""
    site.set_up("a")
    site.run("cluster kv put greeting hello")
    wal = site.path("a", "/var/lib/tremula/state.db-wal")
    until_sync(lambda: b"greeting" in wal.read_bytes(), "the state is committed")
    site.stop("a", signal.SIGKILL)
    with closing(sqlite3.connect(wal.with_name("state.db"))) as connection:
        connection.execute("SELECT count(*) FROM kv").fetchall()
    site.start("a")
    assert site.wait_for_exit("a") == 1
    assert "--ignore-checksums" in site.log("a")
    site.follow("damaged-state", "No intact node", "Next step")
    assert "hello" in site.run("cluster kv get greeting")
