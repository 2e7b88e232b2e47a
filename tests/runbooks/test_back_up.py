"""docs/runbooks/back-up.md"""

import pytest

from tests.runbooks.site import Site


@pytest.mark.slow
def test_a_cluster_gets_a_backup_and_a_schedule(site: Site) -> None:
    """The scheduled backup is encrypted with the key that the page creates."""
    site.install_command("install", 'shift 2\nexec /usr/bin/install "$@"')  # without the owner
    site.set_up()
    site.follow("back-up")
    verify = "cluster backup verify /var/backups/tremula/*.backup"
    assert "encrypted" in site.run(f"{verify} --passphrase-file /etc/tremula/backup.key", "b")
    site.run(verify, "b", exit_code=1)
