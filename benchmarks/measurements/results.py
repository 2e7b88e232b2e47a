"""Store the results of a run, together with the setup that they are valid for."""

import json
import os
import platform
import re
import subprocess
from pathlib import Path
from typing import Any

from tests.harness.paths import ROOT
from tremula import __version__

RESULTS = Path(__file__).with_name("results.json")
PACKAGES = ("cluster", "hooks", "pubsub", "tremula")
_BREAK_IN_FIGURE = re.compile(r"\n {5}|\n {4}(?=})")  # a line per figure keeps diffs readable


class NotComparable(Exception):
    """New results would not belong to the same machine, interpreter and code as the others."""


def describe_setup() -> dict[str, str]:
    """Identify the code by the git trees of its packages, so that other commits do not count."""
    if changed := _git("status", "--porcelain", "--", *PACKAGES):
        raise NotComparable(f"commit or revert these changes before measuring:\n{changed}")
    model = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    cores = len(os.sched_getaffinity(0))
    _, built = platform.python_build()
    return {
        "Machine": f"{cores} cores of {model[1] if model else platform.machine()},"
        f" with {memory_gib:.0f} GiB of memory",
        "Interpreter": f"{platform.python_implementation()} {platform.python_version()},"
        f" built on {built} with {platform.python_compiler()}",
        "Version": __version__,
        "Git trees": ", ".join(
            f"{name} {_git('rev-parse', f'HEAD:{name}')[:10]}" for name in PACKAGES
        ),
    }


def _git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).rstrip()


class Results:
    """The parts that have finished with one setup."""

    def __init__(self, path: Path, setup: dict[str, str]) -> None:
        self.parts: dict[str, dict[str, Any]] = {}
        self._path = path
        self._setup = setup

    def load(self) -> None:
        """Continue with the saved parts, unless they are from another setup."""
        if not self._path.exists():
            return
        saved = json.loads(self._path.read_text())
        differences = [
            f"  {name}: {saved['setup'].get(name)}; now {value}"
            for name, value in self._setup.items()
            if saved["setup"].get(name) != value
        ]
        if differences:
            advice = "The saved results are from another setup. Use --restart to discard them."
            raise NotComparable("\n".join([advice, *differences]))
        self.parts = saved["parts"]

    def has(self, name: str, commands: list[str]) -> bool:
        """Return whether the part has finished with these commands, which include its sizes."""
        return name in self.parts and self.parts[name]["commands"] == commands

    def save(self) -> None:
        """Replace the file atomically, so that a killed run leaves it complete."""
        temporary = self._path.with_suffix(".tmp")
        content = {"setup": self._setup, "parts": self.parts}
        text = json.dumps(content, indent=1, ensure_ascii=False)
        temporary.write_text(_BREAK_IN_FIGURE.sub(" ", text) + "\n")
        temporary.replace(self._path)
