"""Run contract.py against a node, with the backport and with Django's own tasks framework."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from tests.harness.environments import build
from tests.harness.paths import ROOT
from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.harness.servers.databases import Postgres

pytestmark = pytest.mark.skipif(Postgres.find() is None, reason="Postgres is not installed")


async def run_contract(python: str | Path, folder: Path) -> None:
    options = ["-q", "--tb=short", "--noconftest", "--import-mode=importlib", "-c", os.devnull]
    options += ["-p", "no:cacheprovider", f"--rootdir={ROOT}", f"--basetemp={folder}/contract"]
    release = previous_release(folder / "release", 11)
    async with RealCluster(folder, "a") as cluster:
        await trio.run_process(
            [python, "-m", "pytest", *options, Path(__file__).with_name("contract.py")],
            cwd=ROOT if python == sys.executable else folder,
            env={
                "PATH": os.environ["PATH"],
                "RELEASE_0_4": release["PYTHONPATH"],
                "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
                "TREMULA_ENDPOINTS": str(cluster.endpoint("a")),
            },
        )


@pytest.mark.slow
async def test_the_installed_django(tmp_path: Path) -> None:
    """On Python 3.11, that is Django 5.2 with the backport."""
    await run_contract(sys.executable, tmp_path)


@pytest.fixture
def django_6(tmp_path: Path) -> Path:
    """The interpreter of an environment with Django 6 and `tremula-client`."""
    candidates = [
        *(shutil.which(f"python3.{minor}") for minor in (12, 13, 14)),
        *sorted(Path.home().glob(".pyenv/versions/3.1[2-9]*/bin/python")),
    ]
    if not any(each and not subprocess.call([each, "-m", "venv", tmp_path]) for each in candidates):
        pytest.skip("Django 6 needs Python 3.12 or newer")
    python, wheel = tmp_path / "bin/python", build(ROOT / "clients/python", tmp_path)
    packages = [f"{wheel}[postgres]", "django>=6,<7", "pytest"]
    subprocess.run([python, "-m", "pip", "install", "-q", "--no-compile", *packages], check=True)
    (tmp_path / "tests").symlink_to(ROOT / "tests")
    return python


@pytest.mark.full
async def test_django_6_with_the_client_alone(django_6: Path, tmp_path: Path) -> None:
    """Neither the server's packages nor the backport are installed."""
    await run_contract(django_6, tmp_path)
