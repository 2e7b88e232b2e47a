"""Run a user's tests in a separate pytest process."""

import os
import subprocess
import sys
from pathlib import Path

from tests.harness.paths import ROOT


def run_pytest(
    folder: Path, *arguments: str, hash_seed: str = "1", plugin: str = "tremula.pytest_plugin"
) -> tuple[int, str]:
    """Run pytest with this checkout's plugin in a subprocess; return its exit code and output."""
    plugins = ["-p", "no:tremula", "-p", plugin, "-p", "no:cacheprovider"]
    plugins += ["-p", "no:hypothesispytest"]  # slow to import
    # Do not pass on the settings of the outer pytest or its workers.
    outer = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, *arguments],
        cwd=folder,
        env={**outer, "PYTHONPATH": str(ROOT), "PYTHONHASHSEED": hash_seed, "COLUMNS": "200"},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    return done.returncode, done.stdout + done.stderr
