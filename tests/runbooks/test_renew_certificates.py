"""docs/runbooks/renew-certificates.md"""

import pytest

from tests.runbooks.site import Site

CREDENTIALS = "-CAfile $TREMULA_CA -cert $TREMULA_CERTIFICATE -key $TREMULA_KEY"


@pytest.mark.full
def test_renewed_certificates_are_served_without_a_restart(site: Site) -> None:
    """Before that, a damaged file is reported and not used."""
    site.set_up()
    site.run("cluster certs renew b --days 5 --dir prod; scp prod/b/b.crt b:/etc/tremula/")
    assert "b.crt expires in 4 days" in site.run("cluster doctor")
    site.run("truncate -s 300 /etc/tremula/c.crt", "c")
    assert "uses the previous files" in site.run("cluster doctor", exit_code=1)
    site.follow("renew-certificates")
    for port in (7470, 7471):
        connect = f"openssl s_client -connect 10.0.0.2:{port} {CREDENTIALS} 2>/dev/null || true"
        assert site.run(f"({connect}) | openssl x509") == site.run("cat prod/b/b.crt")
    assert "b.crt expires in 824 days" in site.run("cluster doctor")
