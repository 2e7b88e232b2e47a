"""docs/runbooks/quota-exceeded.md"""

import pytest

from tests.runbooks.site import Site


@pytest.mark.full
def test_a_client_writes_again_after_its_quota_is_raised(site: Site) -> None:
    """Its first write has left too little for the second."""
    site.set_up("a")
    site.run("cluster token create importer --role developer --quota 200 > importer.token")
    site.run("TREMULA_TOKEN=$(cat importer.token) cluster kv put imports/first 1")
    site.follow("quota-exceeded")
