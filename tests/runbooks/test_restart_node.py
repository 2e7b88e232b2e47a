"""docs/runbooks/restart-node.md"""

import pytest

from tests.runbooks.site import Site


@pytest.mark.slow
def test_only_one_node_may_be_stopped_at_a_time(site: Site) -> None:
    """The page itself states each answer."""
    site.set_up()
    site.follow("restart-node")
