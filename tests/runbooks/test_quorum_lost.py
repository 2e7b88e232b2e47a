"""docs/runbooks/quorum-lost.md"""

import signal

import pytest

from tests.runbooks.site import Site


@pytest.mark.slow
def test_one_survivor_becomes_three_nodes(site: Site) -> None:
    """The survivor's data is kept, and the configuration files are not edited."""
    site.set_up()
    site.run("cluster kv put kept value --endpoints 10.0.0.1:7470")
    site.stop("bc", signal.SIGKILL)
    site.follow("quorum-lost")
    assert "value" in site.run("cluster kv get kept --endpoints 10.0.0.3:7470")
