"""Tests for how the dashboard's files are served and what they may contain."""

import asyncio
import re
from html import escape
from typing import Any

import pytest
from starlette.requests import Request
from starlette.responses import Response

from cluster.core.system import manual
from cluster.gateway.pages import dashboard, openapi, reference
from cluster.gateway.routes.table import ROUTES

# Ways to turn strings into DOM nodes or code, and what the content security policy blocks anyway.
FORBIDDEN = (
    "innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "DOMParser", "eval(",
    "new Function", "createContextualFragment", "srcdoc", "style=",
)  # fmt: skip


async def request_page(name: str, **headers: str) -> Response:
    sent = [(key.replace("_", "-").encode(), value.encode()) for key, value in headers.items()]
    scope: dict[str, Any] = {"type": "http", "path_params": {"name": name}, "headers": sent}
    return await dashboard.serve(Request(scope))


async def test_a_file_is_sent_once_and_then_only_when_it_changed() -> None:
    """The ETag is a hash of the content, and every response has the content security policy."""
    first = await request_page("")
    assert (first.status_code, first.media_type) == (200, "text/html; charset=utf-8")
    again = await request_page("index.html", if_none_match=first.headers["etag"])
    assert (again.status_code, again.body) == (304, b"")
    missing = await request_page("../app.py")
    assert missing.status_code == 404
    for response in (first, again, missing):
        assert response.headers["content-security-policy"] == dashboard.CONTENT_SECURITY_POLICY


@pytest.mark.parametrize(
    ("prefix", "target"),
    [(b"", "ui/"), (b"/a/b/", "/a/b/ui/"), (b"//example.com", "ui/"), (b"/a/..", "ui/")],
)
async def test_a_redirect_uses_only_a_plain_prefix(prefix: bytes, target: str) -> None:
    """Otherwise it is relative, and so stays under a prefix that the proxy does not report."""
    scope: dict[str, Any] = {"type": "http", "headers": [(b"x-forwarded-prefix", prefix)]}
    response = await dashboard.redirect_to_dashboard(Request(scope))
    assert response.headers["location"] == target


@pytest.mark.parametrize("name", sorted(dashboard.pages()))
def test_a_file_needs_nothing_from_outside(name: str) -> None:
    """Every file that it references is bundled, and it never builds DOM nodes from strings."""
    text = dashboard.pages()[name].content.decode()
    found = [word for word in FORBIDDEN if word in text]
    assert found == []
    folder = name.rpartition("/")[0]
    for imported in re.findall(r'(?:from |src=|href=)"([^"#]+)"', text):
        if not imported.startswith("http://www.w3.org/"):
            parts = [*folder.split("/"), *imported.split("/")]
            while ".." in parts:
                position = parts.index("..")
                del parts[position - 1 : position + 1]
            assert "/".join(part for part in parts if part not in ("", ".")) in dashboard.pages()


@pytest.mark.slow
def test_the_reference_has_every_route() -> None:
    """Each route appears with its example and required grant, and there is no inline script."""
    scope: dict[str, Any] = {"type": "http", "headers": []}
    response = asyncio.run(reference.serve(Request(scope)))
    assert response.headers["content-security-policy"] == dashboard.CONTENT_SECURITY_POLICY
    text = bytes(response.body).decode()
    for route in ROUTES:
        assert f'id="{openapi.operation_id(route)}"' in text
        assert escape(route.example) in text
        assert escape(reference.grant_of(route)) in text
    assert (
        re.findall(r"<script(?! src=)|<style| on\w+=| style=|https?://(?!127\.0\.0\.1)", text) == []
    )
    for link in re.findall(r'href="#([^"]+)"', text):
        assert f'id="{link}"' in text
    for file in re.findall(r'(?:href|src)="\.\./\.\./ui/([^"]+)"', text):
        assert file in dashboard.pages() or manual.find_page(file)
