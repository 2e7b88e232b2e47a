"""The wheels install, upgrade from the last release, and work with its nodes and clients."""

import subprocess
import sys
import tomllib
from pathlib import Path
from zipfile import ZipFile

import pytest
import trio

from tests.harness.environments import Environment, build
from tests.harness.paths import ROOT
from tests.harness.previous_release import COMMITS, ENTRY_VERSION, previous_release
from tests.harness.processes import RealCluster
from tremula.version import VERSION

pytestmark = pytest.mark.slow

CLIENT = ROOT / "clients/python"
IMPORT_ALL = """
import importlib, pkgutil, tremula
for each in pkgutil.walk_packages(tremula.__path__, "tremula."):
    # These need Django (see tests/tremula/django/), pytest, psycopg and the extra `otel`.
    optional = ("tremula.django.", "tremula.pytest_plugin", "tremula.outbox.response_timeout")
    optional += ("tremula.tracing.sdk",)
    if not each.name.startswith(optional):
        importlib.import_module(each.name)
"""


def files_in(wheel: Path) -> set[str]:
    with ZipFile(wheel) as archive:
        return {name for name in archive.namelist() if ".dist-info/" not in name}


def run(environment: Environment, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([environment.python, "-I", *arguments], capture_output=True, text=True)


def help_of(command: Path) -> bytes:
    return subprocess.check_output([command, "--help"])


async def run_application(cluster: RealCluster, python: str | Path, **variables: str) -> None:
    async with cluster:
        await cluster.ready()
        ran = await trio.run_process(
            [python, Path(__file__).with_name("application.py")],
            env={"TREMULA_ENDPOINTS": str(cluster.endpoint("a")), **variables},
            capture_stdout=True,
        )
    assert ran.stdout.split() == [b"rejected", b"42"]


@pytest.mark.costly
@pytest.mark.parametrize("versions", ["oldest", "newest"])
async def test_the_client_alone_is_small_and_complete(tmp_path: Path, versions: str) -> None:
    """It works with its oldest dependencies and a released node, and with the newest of both."""
    environment = Environment(tmp_path / "venv")
    ranges = tomllib.loads((CLIENT / "pyproject.toml").read_text())["project"]["dependencies"]
    is_old = versions == "oldest"
    pins = [each.replace(">=", "==") for each in ranges if is_old]
    environment.install(build(CLIENT, tmp_path), *pins)
    assert len(list(environment.packages.glob("*.dist-info"))) <= 10
    assert sum(path.stat().st_size for path in environment.packages.rglob("*")) <= 17_000_000
    assert run(environment, "-c", IMPORT_ALL).stderr == ""
    assert b"--reload" in help_of(environment.python.with_name("tremula-worker"))
    node = previous_release(tmp_path / "release") if is_old else {}
    await run_application(RealCluster(tmp_path, "a", environment=node), environment.python)


@pytest.mark.costly
def test_a_fastapi_route_is_tested_with_the_client_alone(tmp_path: Path) -> None:
    """This is the example of the testing guide. The simulator says what it needs."""
    environment = Environment(tmp_path / "venv")
    environment.install("--no-compile", build(CLIENT, tmp_path), "pytest", "fastapi", "httpx")
    tests = [str(ROOT / "docs/examples" / name) for name in ("test_signup.py", "test_locks.py")]
    options = ["-p", "no:cacheprovider", "--continue-on-collection-errors"]
    output = run(environment, "-m", "pytest", *options, *tests).stdout
    assert "1 passed" in output, output
    assert "install tremula instead of tremula-client" in output


async def test_the_released_client_works_with_a_new_node(tmp_path: Path) -> None:
    """Applications need not be upgraded with their cluster."""
    released = previous_release(tmp_path / "release")
    await run_application(RealCluster(tmp_path, "a"), sys.executable, **released)


def test_the_client_builds_from_its_sdist(tmp_path: Path) -> None:
    """`python -m build` takes this way. The wheel has no package but `tremula`."""
    subprocess.run(["tar", "-xf", build(CLIENT, tmp_path, "sdist")], cwd=tmp_path, check=True)
    files = files_in(build(tmp_path / f"tremula_client-{VERSION}", tmp_path / "indirect"))
    assert files == files_in(build(CLIENT, tmp_path / "direct"))
    assert {name.partition("/")[0] for name in files} == {"tremula"}


@pytest.mark.costly
def test_pip_upgrades_the_last_release(tmp_path: Path) -> None:
    """The modules and the pytest plugin then work, and our own workloads can be added."""
    previous_release(release := tmp_path / "release")
    rest = ["pyproject.toml", "README.md", "LICENSE", "simulation", "docs"]
    archive = subprocess.check_output(["git", "archive", COMMITS[ENTRY_VERSION], *rest], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=release, check=True)
    environment = Environment(tmp_path / "venv")
    environment.install_offline(build(release, tmp_path))
    environment.install_offline(wheel := build(ROOT, tmp_path))

    command = environment.python.with_name("cluster")
    assert VERSION in subprocess.check_output([command, "--version"], text=True)
    imports = "from tremula.testing import Cluster"
    assert run(environment, "-c", imports + IMPORT_ALL).stderr == ""

    assert "pip install ./simulation" in run(environment, "-m", "simulation").stderr
    environment.install_offline(workloads := build(ROOT / "simulation", tmp_path))
    assert files_in(wheel).isdisjoint(files_in(workloads))
    assert run(environment, "-m", "simulation", "--level", "core", "--seed", "1").returncode == 0
