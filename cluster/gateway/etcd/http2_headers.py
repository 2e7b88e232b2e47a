"""Recognize malformed HTTP/2 requests (RFC 9113, sections 8.2 and 8.3).

jh2's own checks are much slower, and close the whole connection for one malformed request.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final, TypeAlias

Headers: TypeAlias = list[tuple[bytes, bytes]]

_REQUIRED: Final = {b":method", b":scheme", b":path"}
_OF_HTTP1: Final = {
    b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"
}  # fmt: skip
_NAME: Final = re.compile(rb"[!-9;-@\[-~]+")  # visible ASCII, without capitals and colons
_NOT_IN_VALUE: Final = re.compile(rb"[\0\r\n]")


def parse_request(headers: Headers, *, has_body: bool) -> dict[bytes, bytes] | None:
    """Return the headers by name, or None if the request is malformed. Hot path."""
    if not headers:
        return None
    names, values = zip(*headers, strict=True)
    found = dict(headers)
    is_valid = (
        _are_request_names(names)
        and found[b":path"]
        and not _NOT_IN_VALUE.search(b"".join(values))
        and found.get(b"te", b"trailers").lower() == b"trailers"
        and (has_body or not found.get(b"content-length", b"").strip(b"0"))
    )
    return found if is_valid else None


def are_trailers_valid(trailers: Headers) -> bool:
    return all(_is_field(name) and not _NOT_IN_VALUE.search(value) for name, value in trailers)


@lru_cache(64)  # a client sends the same names with each call
def _are_request_names(names: tuple[bytes, ...]) -> bool:
    """Check that each pseudo-header appears once, and before the other fields."""
    pseudo = _REQUIRED | {b":authority"} if b":authority" in names else _REQUIRED
    return {*names[: len(pseudo)]} == pseudo and all(map(_is_field, names[len(pseudo) :]))


def _is_field(name: bytes) -> bool:
    return name not in _OF_HTTP1 and _NAME.fullmatch(name) is not None
