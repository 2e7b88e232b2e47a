"""docs/runbooks/add-node.md"""

import pytest

from tests.runbooks.site import Site


@pytest.mark.full
def test_a_fourth_node_becomes_a_voter(site: Site) -> None:
    """It serves what was written before it joined."""
    site.set_up()
    site.run("cluster kv put greeting hello")
    site.follow("add-node")
    site.wait_until_ready("d")
    assert "hello" in site.run("cluster kv get greeting --endpoints 10.0.0.4:7470")
