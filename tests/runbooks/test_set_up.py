"""Follow docs/runbooks/set-up.md, and check that the defaults are safe."""

from dataclasses import replace

import pytest

from tests.runbooks.runbook import read_steps
from tests.runbooks.site import Site


@pytest.mark.slow
def test_set_up(site: Site) -> None:
    """Unknown certificates have no rights, and a restart keeps later changes."""
    site.install_command("chown", "true")  # the machines have no user `tremula`
    for name in "abc":
        site.path(name, "/etc/systemd/system").mkdir(parents=True, exist_ok=True)
    site.follow("set-up", "Steps")
    for name in "bc":
        for step in read_steps("set-up"):
            if step.machine == "a":
                site.execute(replace(step, machine=name))
    site.follow("set-up", "Check the result")

    site.run("cluster certs issue app --client --dir prod/ca")
    as_app = "cluster kv put app/k v --certificate prod/ca/app.crt --key-file prod/ca/app.key"
    assert "has no rights of its own" in site.run(as_app, exit_code=1)

    site.run("cluster retention delete '>'")
    site.run("cluster token revoke admin-token")
    site.stop("a")
    site.start("a")
    site.wait_until_ready("a")
    assert "30d" not in site.run("cluster retention list --endpoints 10.0.0.1:7470")
    curl = "curl -s --cacert prod/admin/ca.crt --retry 60 --retry-delay 1 --retry-connrefused"
    curl += " https://10.0.0.1:7473/api/v1/whoami"
    assert "a token is required; send Authorization" in site.run(curl)
    assert "revoked" in site.run(f'{curl} -H "Authorization: Bearer $(cat prod/admin/token)"')
