"""docs/runbooks/upgrade.md"""

import sys
from pathlib import Path

import pytest

from cluster.core.raft.entry_format import SERVED_MIN
from tests.harness.previous_release import previous_release
from tests.runbooks.runbook import Step, read_steps
from tests.runbooks.site import Site

HOLD = r"sed -i '/^\[cluster\]/a hold_entry_version = 13' /etc/tremula/node.toml"


def start_release(site: Site, release: dict[str, str]) -> None:
    """Start three nodes of an earlier release.

    `pip` only records the wheel's name, which decides the release that a node starts. It fails
    while the node runs.
    """
    old = " ".join(map("=".join, release.items()))
    start = "echo $$ > pid\n"
    start += f'grep -qsF 0.10 installed || export {old}\nexec {sys.executable} -m cluster.cli "$@"'
    site.set_up(start=False)
    for name in "abc":
        site.programs[name] = ("sh", "-c", start, "cluster")
        pip = site.path(name, "/opt/tremula/bin/pip")
        pip.parent.mkdir(parents=True)
        pip.write_text('#!/bin/sh\n! kill -0 "$(cat pid)" 2>/dev/null && echo "$2" > installed\n')
        pip.chmod(0o755)
    site.start("abc")


@pytest.mark.full
def test_an_upgrade_is_rolled_back_and_then_confirmed(site: Site, tmp_path: Path) -> None:
    """The hold of an earlier upgrade may still be in a file."""
    start_release(site, previous_release(tmp_path / "release"))
    site.wait_until_ready("abc")
    site.run(HOLD, "a")
    site.follow("upgrade", "Confirm the last upgrade")
    site.follow("upgrade", "Upgrade the nodes")
    site.run("cluster kv put greeting hello")
    site.follow("upgrade", "Roll back")
    assert "hello" in site.run("cluster kv get greeting --endpoints 10.0.0.3:7470")
    assert "another release: c" in site.run("cluster upgrade confirm", exit_code=1)
    for step in read_steps("upgrade"):
        if (step.section, step.machine) == ("Upgrade the nodes", "c"):
            site.execute(step)
    site.wait_until_ready("c")
    site.follow("upgrade", "Switch to the new format")
    assert "hello" in site.run("cluster kv get greeting")


@pytest.mark.full
def test_an_older_cluster_is_upgraded_with_all_nodes_stopped(site: Site, tmp_path: Path) -> None:
    """The steps remove a hold, which would keep the nodes from serving."""
    start_release(site, previous_release(tmp_path / "release", SERVED_MIN - 1))
    refused = "(cluster kv list ready/ --timeout 1s 2>&1 || true) | grep 'a release before 0.9'"
    site.execute(Step("", "", refused, "until it succeeds"))
    site.run(HOLD, "a")
    site.follow("upgrade", "Upgrade from a release before 0.9")
    site.run("cluster kv put greeting hello")
