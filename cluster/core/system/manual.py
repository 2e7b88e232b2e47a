"""The pages of the manual, which the wheel contains so that advice can refer to them offline."""

from functools import cache
from pathlib import Path
from typing import Final

_INSTALLED: Final = Path(__file__).parents[2] / "docs"
FOLDER: Final = _INSTALLED if _INSTALLED.is_dir() else Path(__file__).parents[3] / "docs"
"""The folder in the wheel, or else that of the repository."""
_SEARCHED: Final = ("", "runbooks/", "guides/", "reference/", "concepts/")


@cache
def pages() -> dict[str, Path]:
    """Return the file of each page, by a name such as `runbooks/node-down`."""
    files = sorted(FOLDER.rglob("*.md"))
    return {file.relative_to(FOLDER).as_posix().removesuffix(".md"): file for file in files}


def find_page(text: str) -> str | None:
    """Return the name of the page for `node-down`, `docs/runbooks/node-down.md` or a link to it."""
    name = text.partition("#")[0].lstrip("./").removeprefix("docs/").removesuffix(".md")
    return next((folder + name for folder in _SEARCHED if folder + name in pages()), None)


def command_for(path: str) -> str:
    """Return the command that prints the page with this path in the repository."""
    return f"cluster docs {path.removeprefix('docs/').removesuffix('.md')}"
