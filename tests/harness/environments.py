"""Build wheels, and install them in new environments."""

import subprocess
import sys
import sysconfig
import venv
from pathlib import Path


def build(project: Path, folder: Path, target: str = "wheel") -> Path:
    """Build a project into a folder, and return the file."""
    command = [sys.executable, "-m", "hatchling", "build", "-t", target, "-d", folder]
    before = set(folder.glob("*"))
    subprocess.run(command, cwd=project, check=True)
    (built,) = set(folder.glob("*")) - before
    return built


class Environment:
    """A new virtual environment, without pip."""

    def __init__(self, folder: Path) -> None:
        venv.create(folder, symlinks=True)
        self.python = folder / "bin/python"
        (self.packages,) = folder.glob("lib/python*/site-packages")

    def install(self, *arguments: str | Path) -> None:
        pip = [sys.executable, "-m", "pip", "--python", self.python]
        subprocess.run([*pip, "install", "--quiet", *arguments], check=True)

    def install_offline(self, wheel: Path) -> None:
        """Install or upgrade a wheel. Its dependencies are those of the tests' environment."""
        self.install("--upgrade", "--no-compile", "--no-deps", "--no-index", wheel)
        (self.packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
