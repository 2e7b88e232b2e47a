"""Read the code blocks of the manual, and load the functions that they define."""

import re
import runpy
from pathlib import Path
from typing import Any

from tests.harness.paths import ROOT

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("[a-z]*.md"))]
MANUAL = "\n".join(page.read_text() for page in PAGES)


def blocks(language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", MANUAL, re.DOTALL)


def load(function: str, folder: Path) -> list[Any]:
    """Return a function from each program of the manual that defines it."""
    found = []
    for block in blocks("python"):
        if f"def {function}(" in block:
            (folder / "recipe.py").write_text(f"from tremula import HookContext, hook\n{block}")
            found.append(runpy.run_path(str(folder / "recipe.py"), run_name="recipe")[function])
    assert found, f"the manual no longer defines {function}"
    return found
