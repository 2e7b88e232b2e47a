"""The output of `--version`."""

import json
import subprocess
from pathlib import Path
from typing import Final

from tremula.version import VERSION

INSTALL_ROOT: Final = Path(__file__).parents[2]
COMMIT_DIGITS: Final = 7


def version_line(root: Path = INSTALL_ROOT) -> str:
    """Return the version, with the commit for a git checkout or an installation from git."""
    commit = _checkout_commit(root) if (root / ".git").exists() else _installed_commit(root)
    return f"tremula {VERSION}" + (f" ({commit[:COMMIT_DIGITS]})" if commit else "")


def _checkout_commit(root: Path) -> str:
    command = ["git", "--git-dir", str(root / ".git"), "rev-parse", "--verify", "--quiet", "HEAD"]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    except OSError:  # git is not installed
        return ""


def _installed_commit(root: Path) -> str:
    """Read the commit that pip records for `pip install git+https://...` (PEP 610)."""
    record = root / f"tremula-{VERSION}.dist-info" / "direct_url.json"
    if not record.exists():
        return ""
    return str(json.loads(record.read_text()).get("vcs_info", {}).get("commit_id", ""))
