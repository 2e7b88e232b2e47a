"""Render the pages of the manual for the dashboard, under `/ui/docs/`."""

import re
from itertools import pairwise

from markdown_it import MarkdownIt
from markdown_it.token import Token

from cluster.core.system import manual
from cluster.gateway.pages.html_head import html_head


def render(name: str) -> bytes:
    """Return a page as HTML. It keeps its `.md` path, so that links between pages still work."""
    markdown = MarkdownIt("commonmark").enable("table")
    tokens = markdown.parse(manual.pages()[name].read_text("utf-8"))
    title = next(token.content for token in tokens if token.type == "inline")
    for token, following in pairwise(tokens):
        token.attrs.pop("style", None)  # of an aligned column; the security policy forbids it
        if token.type == "heading_open":
            token.attrs["id"] = re.sub(r"[^\w -]", "", following.content.lower()).replace(" ", "-")
        for child in token.children or ():
            _unlink_repository(child, depth=name.count("/"))
            if child.type == "image":  # the package has no pictures
                child.type = "text"
                child.content = f"(A picture in the repository: {child.content})"
    at = "../" * (name.count("/") + 1)  # relative, because a proxy may add a path prefix
    return f"""{html_head(title, at)}
<body>
<header id="header"><a class="brand" href="{at}"><img src="{at}icon.svg" alt="">Tremula</a>
<a class="cluster" href="{at}docs/README.md">Manual</a></header>
<nav id="navigation"></nav>
<main id="content"><article class="card manual">
{markdown.renderer.render(tokens, markdown.options, {})}</article></main>
</body>
</html>
""".encode()


def _unlink_repository(token: Token, depth: int) -> None:
    """Keep only the text of a link to a file that is not a page."""
    target = str(token.attrs.get("href", "")).partition("#")[0]
    is_page = target.endswith(".md") and target.count("../") <= depth
    if target and "://" not in target and not is_page:
        token.attrs = {"title": f"{target.lstrip('./')} in the repository"}
