"""docs/runbooks/remove-node.md"""

import pytest

from tests.runbooks.site import Site


@pytest.mark.full
def test_the_leader_is_removed(site: Site) -> None:
    """The other two keep accepting writes."""
    site.set_up()
    site.run("cluster leader transfer c")
    site.follow("remove-node")
    site.run("cluster kv put greeting hello")
    assert "10.0.0.3" not in site.run("cluster member list")
