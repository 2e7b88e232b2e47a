"""docs/runbooks/restore.md"""

import json

import pytest

from tests.runbooks.site import Site


@pytest.mark.full
def test_a_backup_becomes_three_nodes(site: Site) -> None:
    """The unedited configuration files and the old credential work, and all nodes agree."""
    site.set_up()
    site.run("cluster kv put kept 1; cluster backup create a:/var/backups/prod.backup")
    site.run("cluster kv put lost 1")
    site.follow("restore")
    assert site.run("cluster kv list '' --endpoints 10.0.0.3:7470").count("kept") == 1
    site.run("cluster kv get lost", exit_code=1)
    events = [
        json.loads(site.run(f"cluster event query --key kept --json --endpoints 10.0.0.{n}:7470"))
        for n in (1, 3)
    ]
    assert events[0] == events[1]
    site.run("cluster doctor --deep")
