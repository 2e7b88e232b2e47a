"""The files that the last release gave its users work unedited."""

import os
import re
import shlex
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from cluster.core.config import load
from cluster.core.config.file import ANY_NODE
from hooks.configuration.discovery import read_directory
from hooks.limits import DEFAULT_LIMITS
from tests.harness.cli_node import run
from tests.harness.paths import ROOT
from tests.harness.previous_release import COMMITS, ENTRY_VERSION, previous_release


@pytest.fixture
def configs(tmp_path: Path) -> Path:
    """The folder configs/ of the last release."""
    command = ["git", "archive", COMMITS[ENTRY_VERSION], "configs"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip("this copy of the repository has no history")
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=tmp_path, check=True)
    return tmp_path / "configs"


def test_its_configurations_load(configs: Path) -> None:
    """The examples and the webhooks are for a hooks directory, and the rest for a node."""
    for folder in (*configs.glob("examples/*/"), configs / "webhooks"):
        tables = read_directory(str(folder), DEFAULT_LIMITS).tables
        assert len(tables) == len([*folder.glob("*.toml")])
        assert [problem for table in tables for problem in table.problems] == []
    for pattern in "*.toml", "three-node/*.toml", "deploy/*.toml":
        for file in configs.glob(pattern):
            load(file, {}, ANY_NODE)
    config_map = configs / "deploy/kubernetes/configmap.yaml"
    text = textwrap.dedent(config_map.read_text().partition("node.toml: |\n")[2])
    variables = {f"TREMULA__TLS__{key}": "pod.pem" for key in ("CERTIFICATE", "KEY")}
    load(config_map, variables | {"TREMULA__NODE__NAME": "tremula-0"}, text=text)


@pytest.mark.slow
def test_the_files_of_its_cluster_init_load(tmp_path: Path) -> None:
    """That covers a gateway, a node that joins, and the command in each systemd unit."""
    environment = os.environ | previous_release(tmp_path / "release")
    for options in "--nodes a=10.0.0.1,b=10.0.0.2 --gateway", "--add c=10.0.0.3":
        command = [sys.executable, "-m", "cluster.cli", "init", "files", *options.split()]
        subprocess.run(command, cwd=tmp_path, env=environment, check=True, capture_output=True)
    for name in "abc":
        folder = tmp_path / "files" / name
        assert load(folder / "node.toml", {}).node.name == name
        (start,) = re.findall(r"^ExecStart=(.*)", (folder / "tremula.service").read_text(), re.M)
        *_, program, group, action, flag, _ = shlex.split(start)
        assert Path(sys.executable).with_name(Path(program).name).exists()
        assert run(group, action, flag, str(folder / "node.toml"), "--help").code == 0
