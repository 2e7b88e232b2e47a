"""docs/runbooks/disk-full.md"""

import signal
from ssl import SSLContext

import pytest

from tests.harness.faults.small_disk import small_disk
from tests.runbooks.runbook import Step
from tests.runbooks.site import Site
from tremula.client.blocking import open_client
from tremula.net.tls import client_context


def admin_tls(site: Site) -> SSLContext:
    files = site.run("echo $TREMULA_CA $TREMULA_CERTIFICATE $TREMULA_KEY").split()
    return client_context(*(site.workstation / name for name in files))


@pytest.mark.full
def test_a_full_disk_gets_its_space_back(site: Site) -> None:
    """Events fill a real file system, until the node refuses writes."""
    data = site.path("a", "/var/lib/tremula")
    with small_disk(data) as disk:
        if not disk.is_mounted:
            pytest.skip("only a file system of its own says that it is nearly full")
        site.set_up("a")
        with open_client(f"{site.address('a')}:7470", tls=admin_tls(site)) as client:
            for _ in range(300):
                client.request("publish", ["logs.app", None, bytes(50_000)])
        disk.fill(None, 10 << 20)
        site.execute(Step("", "", "cluster kv put k v", "until it exits with 1", ["nearly full"]))
        site.follow("disk-full")
        assert (data / "state.db").stat().st_size < 3 << 20
        site.stop("a", signal.SIGKILL)
