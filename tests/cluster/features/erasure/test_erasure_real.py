"""Erasure on real nodes whose handlers have copied and quoted the secret."""

import json
import signal
from pathlib import Path

import pytest

from tests.cluster.features.erasure.secret_files import SECRET, files_with_secret
from tests.runbooks.conftest import site  # noqa: F401
from tests.runbooks.runbook import Step
from tests.runbooks.site import Site

QUOTING = """
[[hooks.handlers]]
name = "{name}"
pattern = "hooks.kv.write_committed"
type = "shell"
command = "{script}"
{more}
"""
HANDLERS = {
    "dies": "max_attempts = 1",
    "job": 'max_attempts = 1\nexecution_mode = "job"',
    "retries": "max_attempts = 11",
}


@pytest.mark.full
def test_copies_are_erased_although_the_leader_is_killed(
    site: Site,  # noqa: F811
    tmp_path: Path,
) -> None:
    """No file and no reader has the secret, also while a handler is still retrying."""
    script = tmp_path / "quote.sh"
    script.write_text("#!/bin/sh\ncat >&2\nexit 1\n")
    script.chmod(0o755)
    tables = (QUOTING.format(name=name, script=script, more=v) for name, v in HANDLERS.items())
    site.set_up(extra_config="".join(tables))
    site.run(f"cluster kv put k {SECRET}; cluster kv delete k")
    quoted = f"cluster dlq list hook.dies --json | grep -q {SECRET}"
    dead = "cluster job list hooks --state dead | grep dead"
    site.execute(Step("", "", f"{quoted}; {dead}", "until"))

    output = site.run("cluster erase key k --yes --wait 0.1 --json", exit_code=3)
    erasure_id = output.partition("erasure ")[2].split()[0]
    leader = next(filter(None, (n.get("leader") for n in _status(site))))
    site.stop(leader, signal.SIGKILL)
    site.start(leader)
    site.execute(Step("", "", f"cluster erase wait {erasure_id}", "until"))

    assert files_with_secret(site, "abc") == []
    shown = site.run("cluster event export; cluster hook history retries --json")
    assert SECRET not in shown
    assert '"erased": true' in shown
    assert files_with_secret(site, "abc") == []


def _status(site: Site) -> list[dict[str, str]]:  # noqa: F811
    return list(json.loads(site.run("cluster status --json"))["nodes"])
