"""docs/runbooks/erase-secret.md"""

import json
import shutil
import signal

import pytest

from tests.cluster.features.erasure.secret_files import SECRET, files_with_secret
from tests.runbooks.site import Site


def write_secret(site: Site) -> None:
    site.run(f"cluster kv put app/password {SECRET}; cluster kv put app/password {SECRET * 500}")


@pytest.mark.slow
def test_no_file_has_the_secret_afterwards(site: Site) -> None:
    """The page works with all nodes up, with one killed, and with a forgotten folder."""
    site.set_up()
    write_secret(site)
    site.follow("erase-secret", "Steps")
    assert files_with_secret(site, "abc") == []

    write_secret(site)
    site.run("cluster kv delete app/password")
    site.stop("c", signal.SIGKILL)
    assert files_with_secret(site, "c")
    site.follow("erase-secret", "If a node has not finished")

    forgotten = site.path("b", "/var/lib/tremula/forgotten-1")
    forgotten.mkdir()
    output = site.run("cluster erase key app/password --yes --json", exit_code=3)
    assert "node b: delete forgotten-1" in output
    shutil.rmtree(forgotten)
    site.run(f"cluster erase wait {json.loads(output.splitlines()[0])['id']}")
    assert files_with_secret(site, "abc") == []
