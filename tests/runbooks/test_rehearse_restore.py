"""docs/runbooks/rehearse-restore.md"""

import pytest

from tests.runbooks.site import Site


@pytest.mark.full
def test_a_rehearsal_runs_beside_production(site: Site) -> None:
    """Afterwards the real cluster is restored paused, and resumed."""
    site.set_up("a")
    site.run("cluster kv put orders/1 1; cluster backup create d:/var/backups/prod.backup")
    site.environment["d"]["TREMULA__NODE__DATA_DIR"] = str(site.path("d", "rehearsal/d/data"))
    try:
        site.follow("rehearse-restore", "Steps")
    finally:
        site.run('[ ! -f rehearsal/pid ] || kill "$(cat rehearsal/pid)" || true', "d")
    site.stop("a")
    site.run("rm -r /var/lib/tremula", "a")
    site.run(
        "cluster backup restore d:/var/backups/prod.backup -c /etc/tremula/node.toml --paused", "a"
    )
    site.start("a")
    site.wait_until_ready("a")
    site.follow("rehearse-restore", "Next step")
    assert "paused" not in site.run("cluster doctor")
