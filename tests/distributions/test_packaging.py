"""Tests for the distribution, its commands and the repository's scripts."""

import importlib
import os
import re
import subprocess

import pytest
import tomli
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from cluster.core.node.installation import DISTRIBUTION, PACKAGES
from tests.harness.paths import ROOT

PROJECT = tomli.loads((ROOT / "pyproject.toml").read_text())


def test_distribution_has_its_name_packages_and_commands() -> None:
    """The distribution includes all packages, and the command line has two names."""
    assert PROJECT["project"]["name"] == DISTRIBUTION
    wheel = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]
    assert wheel["only-include"] == [*PACKAGES, "docs"]
    scripts = PROJECT["project"]["scripts"]
    assert set(scripts) == {"cluster", "tremula", "tremula-worker"}
    assert scripts["cluster"] == scripts["tremula"]
    module, _, function = scripts["cluster"].partition(":")
    assert callable(getattr(importlib.import_module(module), function))


def test_every_dependency_is_bounded() -> None:
    """Every dependency is pinned or has an upper bound, so that upgrades are deliberate."""
    extras = PROJECT["project"]["optional-dependencies"]["dev"]
    for requirement in [*PROJECT["project"]["dependencies"], *extras]:
        assert "==" in requirement or ",<" in requirement, requirement


def test_the_lock_file_matches_the_requirements() -> None:
    """If this fails, run `./dev lock`."""
    project = PROJECT["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    requirements = [Requirement(text) for group in groups for text in group]
    lock = (ROOT / "requirements.lock").read_text()
    pins = re.findall(r"^(\S+)==(\S+) .*\(pyproject.toml\)", lock, re.MULTILINE)
    assert {name for name, _ in pins} == {canonicalize_name(each.name) for each in requirements}
    for requirement in requirements:
        for name, version in pins:
            if name == canonicalize_name(requirement.name):
                assert version in requirement.specifier, requirement


@pytest.mark.parametrize(("command", "folder"), [("bench", "benchmarks"), ("proof", "proofs")])
def test_dev_lists_every_program(command: str, folder: str) -> None:
    """Each can be run: `--full` would count a module that does nothing as a passed proof."""
    lines = subprocess.check_output([ROOT / "dev", command], text=True).splitlines()
    modules = list((ROOT / folder).glob("[a-z]*.py"))
    packages = [file.parent for file in (ROOT / folder).glob("*/__main__.py")]
    names = {path.stem.replace("_", "-") for path in modules + packages}
    assert {line.split()[0] for line in lines} == names
    assert [file.name for file in modules if '== "__main__"' not in file.read_text()] == []


@pytest.mark.parametrize("name", ["dev", ".ci/run", ".ci/full", ".ci/newest-python", ".ci/release"])
def test_scripts_are_executable_and_parse(name: str) -> None:
    """The scripts are executable and are valid bash."""
    assert os.access(ROOT / name, os.X_OK)
    subprocess.run(["bash", "-n", ROOT / name], check=True)


def test_dev_without_a_command_prints_usage() -> None:
    """`./dev` without a command lists its commands and exits with a usage error."""
    result = subprocess.run([ROOT / "dev"], capture_output=True, text=True, check=False)
    assert result.returncode == 2
    for command in ("up", "test", "lint", "sim", "bench", "proof"):
        assert f"\n  {command} " in result.stderr
