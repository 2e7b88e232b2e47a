"""docs/runbooks/replace-node.md"""

import shutil
import signal

import pytest

from tests.runbooks.site import Site


@pytest.mark.full
def test_a_node_is_replaced_after_each_kind_of_loss(site: Site) -> None:
    """Its data is corrupt, then its machine is lost, and then its address too."""
    site.set_up()
    site.run("cluster kv put greeting hello")
    site.stop("c")
    site.path("c", "/var/lib/tremula/raft.db").write_bytes(b"garbage" * 1_000)
    site.start("c")
    assert site.wait_for_exit("c") != 0
    site.follow("replace-node", "Corrupt or lost data", "Next step")
    for folder in ("/etc/tremula", "/var/lib/tremula"):
        site.stop("c", signal.SIGKILL)
        shutil.rmtree(site.path("c", folder))
    site.follow("replace-node", "A lost machine", "Next step")
    site.stop("c", signal.SIGKILL)
    site.follow("replace-node", "A new address", "Next step")
    site.wait_until_ready("d")
    assert "hello" in site.run("cluster kv get greeting --endpoints 10.0.0.4:7470")
