"""Serve the dashboard's files from the package, without a build step or external resources.

The content security policy allows only these scripts and this server. It also forbids parsing
strings as HTML, so user data stays text even if a screen has a bug.
"""

import asyncio
import hashlib
from functools import cache
from importlib.resources import files
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from cluster.core.system import manual
from cluster.gateway.protocol.headers import forwarded_prefix
from cluster.gateway.protocol.preconditions import conditional

DASHBOARD_PATH: Final = "/ui/"
CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'"
)
HEADERS: Final = {
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cache-Control": "no-cache",  # revalidated each time, with 304 while it is unchanged
}
TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".svg": "image/svg+xml",
}


class StaticFile(NamedTuple):
    """One file."""

    content: bytes
    type: str
    etag: str

    def respond(self, request: Request) -> Response:
        headers = {**HEADERS, "ETag": self.etag}
        return conditional(request, Response(self.content, headers=headers, media_type=self.type))


async def serve(request: Request) -> Response:
    """`GET /ui/...`."""
    path = request.path_params["name"] or "index.html"
    page = pages().get(path)
    name = path.removeprefix("docs/").removesuffix(".md")
    if path == f"docs/{name}.md" and name in manual.pages():
        page = await asyncio.to_thread(_manual_page, name)
    if page is None:
        return Response("There is no such page.", 404, HEADERS, "text/plain")
    return page.respond(request)


async def redirect_to_dashboard(request: Request) -> Response:
    """`GET /` and `GET /ui`. The target is relative, in case a proxy does not report its prefix."""
    prefix = forwarded_prefix(request)
    return RedirectResponse(prefix + DASHBOARD_PATH if prefix else DASHBOARD_PATH.lstrip("/"))


@cache
def pages() -> dict[str, StaticFile]:
    """Return all files by their path below /ui/."""
    found: dict[str, StaticFile] = {}
    folders = [("", files("cluster.gateway") / "ui")]
    while folders:
        head, folder = folders.pop()
        for each in folder.iterdir():
            if each.is_dir():
                folders.append((f"{head}{each.name}/", each))
            elif kind := TYPES.get(each.name[each.name.rfind(".") :]):
                found[head + each.name] = make_page(each.read_bytes(), kind)
    return found


@cache
def _manual_page(name: str) -> StaticFile:
    from cluster.gateway.pages.manual import render  # slow to import

    return make_page(render(name), TYPES[".html"])


def make_page(content: bytes, kind: str) -> StaticFile:
    return StaticFile(content, kind, f'"{hashlib.sha256(content).hexdigest()[:24]}"')
