"""From an installed wheel, an empty directory becomes a TLS cluster with a verified backup."""

import os
import random
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.environments import Environment, build
from tests.harness.paths import ROOT
from tests.harness.waiting import TIMEOUT_S

NOBODY = 65534


@pytest.fixture
def folder() -> Iterator[Path]:
    """Provide a directory that other users can read, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory() as name:
        os.chmod(name, 0o755)
        yield Path(name)


def unprivileged(python: Path) -> dict[str, Any]:
    """Return the arguments of `Popen` that drop root, unless only root can read the libraries."""
    user = {"user": NOBODY, "group": NOBODY, "extra_groups": []}
    try:
        subprocess.run([python, "-c", "import trio"], cwd="/", check=True, **user)
    except PermissionError, subprocess.CalledProcessError:
        return {}
    return user


@pytest.mark.slow
@pytest.mark.costly
def test_six_commands(folder: Path) -> None:
    """The commands run as an unprivileged user, without waiting for each other. The HTTP API and
    the manual then work too."""
    installed = Environment(folder / "venv")
    installed.install_offline(build(ROOT, folder))
    programs = installed.python.parent
    empty = folder / "empty"
    empty.mkdir()
    empty.chmod(0o777)
    network = f"127.{random.randrange(2, 255)}.{random.randrange(256)}"
    commands = [
        f"cluster init --nodes a={network}.1,b={network}.2,c={network}.3 --gateway prod",
        *(f"cluster node start --config prod/{name}/node.toml &" for name in "abc"),
        ". prod/admin/env && cluster backup create first.backup",
        "cluster backup verify first.backup",
    ]
    assert len(commands) == 6
    curl = f"curl -sS --fail --cacert prod/admin/ca.crt --retry {TIMEOUT_S:.0f} --retry-delay 1"
    curl += f" --retry-connrefused https://{network}.2:7473"
    checks = [
        f'{curl}/api/v1/whoami -H "Authorization: Bearer $(cat prod/admin/token)" > whoami',
        f"{curl}/ui/docs/runbooks/node-down.md > runbook.html",
        "cluster docs runbooks/node-down > runbook.md",
    ]
    script = "\n".join(("trap 'kill $(jobs -p); wait' EXIT", *commands, *checks))
    subprocess.run(
        ["bash", "-exc", script],
        cwd=empty,
        env={"PATH": f"{programs}:{os.defpath}", "TREMULA_TIMEOUT": f"{TIMEOUT_S:g}s"},
        check=True,
        **unprivileged(programs / "python"),
    )
    assert len([*empty.glob("prod/*/data/state.db")]) == 3
    assert "token:admin-token" in (empty / "whoami").read_text()
    assert ">A node is down</h1>" in (empty / "runbook.html").read_text()
    assert (empty / "runbook.md").read_text() == (ROOT / "docs/runbooks/node-down.md").read_text()
