"""docs/runbooks/damaged-state.md"""

import pytest

from tests.runbooks.site import Site


@pytest.mark.full
def test_a_marked_node_repairs_itself(site: Site) -> None:
    """It needs no `member replace`, and has the data afterwards."""
    site.set_up()
    site.run("cluster kv put greeting hello")
    site.follow("damaged-state")
    assert "hello" in site.run("cluster kv get greeting --endpoints 10.0.0.3:7470")
