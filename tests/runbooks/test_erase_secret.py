"""docs/runbooks/erase-secret.md"""

from __future__ import annotations

import json
import shutil
import signal

import pytest

from tests.runbooks.site import Site

SECRET = "correct-horse-battery"


def files_with_secret(site: Site, machines: str) -> list[str]:
    folders = [site.path(name, "/var/lib/tremula") for name in machines]
    paths = [path for folder in folders for path in folder.rglob("*") if path.is_file()]
    return [str(path) for path in paths if SECRET.encode() in path.read_bytes()]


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
