"""Find a `cluster` program that was installed apart from the application, as by pipx."""

import os
import shutil
from pathlib import Path
from typing import Final

from tremula.shadowing import has_full_distribution

PROGRAM_VARIABLE: Final = "TREMULA_CLUSTER_PROGRAM"
_ADVICE: Final = (
    "install tremula with pipx or `uv tool`, and put its `cluster` on the PATH or in"
    f" {PROGRAM_VARIABLE}, or install tremula instead of tremula-client"
)


def separate_program() -> str | None:
    """Return the program's path, or None to use this environment's node. Raises ImportError."""
    if named := os.environ.get(PROGRAM_VARIABLE):
        found = shutil.which(os.path.expanduser(named))
        if found is None:
            raise ImportError(f"{PROGRAM_VARIABLE}: there is no program {named!r}")
        return found
    if has_full_distribution():
        return None
    for folder in os.get_exec_path():
        found = shutil.which("cluster", path=folder)
        # Graphviz has a program of the same name. Ours is installed next to `tremula`.
        if found is not None and Path(found).resolve().with_name("tremula").exists():
            return found
    raise ImportError(f"LocalCluster needs a node: {_ADVICE}")


def node_environment() -> dict[str, str]:
    """Leave out settings that could make it join a real cluster, or import another `tremula`."""
    dropped = ("TREMULA__", "PYTHONPATH")
    return {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
