"""`--version` shows the commit where it is known."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from cluster.cli.version import version_line
from tremula.version import VERSION


def test_a_wheel_has_no_commit(tmp_path: Path) -> None:
    """Only the version is shown."""
    assert version_line(tmp_path) == f"tremula {VERSION}"


def test_an_installation_from_git_shows_the_recorded_commit(tmp_path: Path) -> None:
    """pip records it in direct_url.json."""
    metadata = tmp_path / f"tremula-{VERSION}.dist-info"
    metadata.mkdir()
    (metadata / "direct_url.json").write_text(json.dumps({"vcs_info": {"commit_id": "ab" * 20}}))
    assert version_line(tmp_path) == f"tremula {VERSION} (abababa)"


@pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")
def test_a_checkout_shows_its_head(tmp_path: Path) -> None:
    """A repository without commits shows none."""
    git = ["git", "-C", str(tmp_path), "-c", "user.name=a", "-c", "user.email=a@example.com"]
    subprocess.run([*git, "init", "--quiet"], check=True)
    assert version_line(tmp_path) == f"tremula {VERSION}"
    subprocess.run([*git, "commit", "--quiet", "--allow-empty", "--message=a"], check=True)
    head = subprocess.check_output([*git, "rev-parse", "HEAD"], text=True)
    assert version_line(tmp_path) == f"tremula {VERSION} ({head[:7]})"
