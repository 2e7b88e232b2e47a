"""Run contract.py against a node, with the backport and with Django's own tasks framework."""

import os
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
@pytest.mark.costly
async def test_the_installed_django(tmp_path: Path) -> None:
    """The development environment has Django 6, with its own tasks framework."""
    await run_contract(sys.executable, tmp_path)


@pytest.fixture(
    params=["django>=6,<7", "django>=5.2,<6 django-tasks>=0.12,<0.13"], ids=["6", "5.2"]
)
def client_python(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """The interpreter of an environment with a tasks framework and `tremula-client`."""
    subprocess.run([sys.executable, "-m", "venv", tmp_path], check=True)
    python, wheel = tmp_path / "bin/python", build(ROOT / "clients/python", tmp_path)
    packages = [f"{wheel}[postgres]", *request.param.split(), "pytest"]
    subprocess.run([python, "-m", "pip", "install", "-q", "--no-compile", *packages], check=True)
    (tmp_path / "tests").symlink_to(ROOT / "tests")
    return python


@pytest.mark.full
async def test_the_client_alone(client_python: Path, tmp_path: Path) -> None:
    """The server's packages are not installed, and only Django 5.2 has the backport."""
    await run_contract(client_python, tmp_path)
