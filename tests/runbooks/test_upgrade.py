"""docs/runbooks/upgrade.md"""

import sys
from pathlib import Path

import pytest

from cluster.core.machine.operations import VERSION
from tests.harness.previous_release import previous_release
from tests.runbooks.runbook import read_steps
from tests.runbooks.site import Site


@pytest.mark.full
def test_an_upgrade_is_rolled_back_and_then_confirmed(site: Site, tmp_path: Path) -> None:
    """`pip` only records the wheel's name, which decides the release that a node starts. It
    fails while the node runs."""
    old = " ".join(map("=".join, previous_release(tmp_path / "release", VERSION - 1).items()))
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
    site.wait_until_ready("abc")
    # The hold of an earlier upgrade may still be in the file.
    site.run(r"sed -i '/^\[cluster\]/a hold_entry_version = 13' /etc/tremula/node.toml", "a")
    site.follow("upgrade", "Upgrade the nodes")
    site.run("cluster kv put greeting hello")
    assert "cluster upgrade confirm" in site.run("cluster doctor || true")

    site.follow("upgrade", "Roll back")
    assert "hello" in site.run("cluster kv get greeting --endpoints 10.0.0.3:7470")
    assert "another release: c" in site.run("cluster upgrade confirm", exit_code=1)

    for step in read_steps("upgrade"):
        if (step.section, step.machine) == ("Upgrade the nodes", "c"):
            site.execute(step)
    site.wait_until_ready("c")
    site.follow("upgrade", "Confirm")
    assert "hello" in site.run("cluster kv get greeting")
