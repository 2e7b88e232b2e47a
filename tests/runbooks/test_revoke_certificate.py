"""docs/runbooks/revoke-certificate.md"""

import pytest

from tests.runbooks.site import Site

READ = "cluster kv list k --certificate {0}/alice.crt --key-file {0}/alice.key"


@pytest.mark.full
def test_only_the_new_certificate_works(site: Site) -> None:
    """The revocation also covers a copy from before a renewal, and survives a restart."""
    site.set_up("a")
    site.run("cluster certs issue alice --client --dir prod; mkdir old; cp prod/ca/alice.* old")
    site.run("cluster token create alice --for-certificate --role reader")
    site.run(f"cluster certs renew alice --dir prod; {READ.format('old')}")
    site.follow("revoke-certificate")
    site.stop("a")
    site.start("a")
    site.wait_until_ready("a")
    assert '"alice" is revoked' in site.run(READ.format("old"), exit_code=1)
    site.run(READ.format("prod/ca"))
    for name in ("a", "admin"):
        assert "locked out" in site.run(f"cluster certs revoke {name} --dir prod", exit_code=1)
