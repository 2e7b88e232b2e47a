"""MkDocs hook for links that point from the manual to other files in the repository.

Such links work in a repository browser, but their targets are not part of the site. The hook checks
that each target exists, and replaces the link with the target's path.
"""

import logging
import re
from pathlib import Path

from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parents[1]
_RELATIVE_LINK = re.compile(r"\[([^][]+)\]\((\.\./[^)#]*)[^)]*\)")
_log = logging.getLogger("mkdocs.hooks.repository_links")


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Replace links that leave docs/. A missing target logs a warning, which fails the build."""

    def replace(link: re.Match[str]) -> str:
        target = ((DOCS / page.file.src_uri).parent / link[2]).resolve()
        if target.is_relative_to(DOCS):
            return link[0]
        if not target.exists():
            _log.warning("%s links to %s, which does not exist", page.file.src_uri, link[2])
        path = target.relative_to(DOCS.parent).as_posix()
        return f"`{path}`" if link[1].rstrip("/") == path else f"{link[1]} (`{path}`)"

    return _RELATIVE_LINK.sub(replace, markdown)
