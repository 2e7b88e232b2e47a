"""The client installs and runs on macOS and Windows, as far as Linux can show that."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.harness.cli_node import running_node
from tests.harness.paths import ROOT
from tests.harness.waiting import TIMEOUT_S
from tests.tremula.client.without_posix import MODULES


@pytest.mark.slow
def test_client_needs_nothing_from_posix(tmp_path: Path) -> None:
    """All three clients and a worker run without the modules and functions that Windows lacks."""
    with running_node(tmp_path) as endpoint:
        ran = subprocess.run(
            [sys.executable, "-m", "tests.tremula.client.without_posix"],
            cwd=ROOT, env={"TREMULA_ENDPOINTS": endpoint},
            capture_output=True, text=True, timeout=TIMEOUT_S,
        )  # fmt: skip
    assert (ran.stderr, ran.stdout.split(), ran.returncode) == ("", ["1", "2"], 0)


def test_windows_skips_only_what_the_client_does_not_import() -> None:
    """The dependencies that lack wheels for Windows have markers, and the test above omits them."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    skipped = {
        each.name.replace("-", "_")
        for each in map(Requirement, project["dependencies"])
        if each.marker
        and each.marker.evaluate()
        and not each.marker.evaluate({"sys_platform": "win32"})
    }
    assert {"uvloop", "cryptography"} <= skipped <= set(MODULES)
