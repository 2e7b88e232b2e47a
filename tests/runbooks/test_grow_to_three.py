"""docs/runbooks/grow-to-three.md"""

import signal

import pytest

from tests.runbooks.site import Site


@pytest.mark.full
def test_the_grown_cluster_outlives_its_first_node(site: Site) -> None:
    """It has the earlier jobs, and that node returns with its unchanged file."""
    site.install_command("chown", "true")
    for machine in "abc":
        site.path(machine, "/etc/systemd/system").mkdir(parents=True)
    site.follow("grow-to-three", "Start with one node")
    site.run("cluster job submit mail welcome")
    site.follow("grow-to-three", "Grow to three")
    site.stop("a", signal.SIGKILL)
    site.wait_until_ready("bc")
    site.run("cluster job submit mail goodbye --endpoints 10.0.0.2:7470")
    site.start("a")
    site.wait_until_ready("a")
    assert {"welcome", "goodbye"} <= set(site.run("cluster job list mail").split())
