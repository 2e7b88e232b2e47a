"""Follow docs/runbooks/support-bundle.md."""

import json
import signal

import pytest

from tests.runbooks.site import Site


@pytest.mark.slow
def test_a_bundle_is_collected_with_and_without_a_quorum(site: Site) -> None:
    """One endpoint is enough to find all members."""
    site.set_up()
    site.follow("support-bundle")
    one = f"--endpoints {site.address('b')}:7470"
    assert json.loads(site.run(f"cluster support-bundle {one} --json"))["nodes"] == ["a", "b", "c"]

    site.stop("bc", signal.SIGKILL)
    assert "with 1 node" in site.run("cluster support-bundle alone.tar.gz")
    assert "tremula_build_info" in site.run("tar -xzOf alone.tar.gz --wildcards '*/a/metrics.txt'")
