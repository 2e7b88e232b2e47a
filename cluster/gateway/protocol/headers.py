"""Read the head of a request: its headers, path and query. Nothing is guessed or replaced."""

import re
from typing import Final
from urllib.parse import parse_qsl, unquote_to_bytes

from starlette.requests import HTTPConnection
from starlette.types import Scope

from tremula.errors import Malformed

COMPLETE: Final = "tremula.complete"
"""The scope key that marks a request whose body has arrived completely."""
ENDS_AT_EOF: Final = "tremula.ends_at_eof"
"""Set in the scope by a request that must not keep waiting for a client that may be gone."""
TRAILERS: Final = "tremula.trailers"
"""The scope key for the trailers of a chunked body."""
BODY_HEADERS: Final = frozenset((b"content-length", b"transfer-encoding"))
_INDEX: Final = "tremula.headers"
_SINGLE_VALUED: Final = frozenset((
    b"authorization", b"content-md5", b"content-type", b"host", b"idempotency-key",
    b"last-event-id", b"origin", b"tremula-break-glass",
))  # fmt: skip
_ESCAPES: Final = str.maketrans({"%": "%25", "/": "%2F", "\n": "%0A"})


def headers_of(scope: Scope) -> dict[bytes, bytes]:
    """Return the headers by lower-case name, with repeated ones joined (RFC 9110, 5.3). Hot path.

    Raise Malformed if a header that has one value is repeated with another.
    """
    index: dict[bytes, bytes] | None = scope.get(_INDEX)
    if index is None:
        pairs = scope["headers"]
        index = scope[_INDEX] = dict(pairs)
        if len(index) < len(pairs):
            _join_repeated(pairs, index)
    return index


def header(request: HTTPConnection, name: bytes) -> str | None:
    """Return the value of the header with this lower-case name. Hot path."""
    value = (request.scope.get(_INDEX) or headers_of(request.scope)).get(name)
    return None if value is None else value.decode("latin-1")


def routing_path(raw_path: bytes) -> str:
    """Decode a path, except for what would change its route: `%2F` separates no segments.

    The parameters of the matched route are decoded with `unquote`.
    """
    try:
        segments = [unquote_to_bytes(each).decode() for each in raw_path.split(b"/")]
    except UnicodeDecodeError:
        raise Malformed("the path must be percent-encoded UTF-8") from None
    return "/".join(each.translate(_ESCAPES) for each in segments)


def parse_query(query: bytes) -> dict[str, str]:
    """Decode a query string. Raise Malformed if it is not UTF-8, or gives a name two values."""
    try:
        pairs = parse_qsl(query.decode(), keep_blank_values=True, errors="strict")
    except UnicodeDecodeError:
        raise Malformed("the query must be percent-encoded UTF-8") from None
    found = dict(pairs)
    for name, value in pairs:
        if found[name] != value:
            raise Malformed(f'the query has different values for "{name}"; send one')
    return found


def _join_repeated(pairs: list[tuple[bytes, bytes]], index: dict[bytes, bytes]) -> None:
    values: dict[bytes, list[bytes]] = {}
    for name, value in pairs:
        values.setdefault(name, []).append(value)
    for name, each in values.items():
        if name not in _SINGLE_VALUED:
            index[name] = b", ".join(each)
        elif len(set(each)) > 1:
            raise Malformed(f"the header {name.decode().title()} has different values; send one")


def forwarded_prefix(request: HTTPConnection) -> str:
    """Return the path prefix that a proxy has removed, or "" unless it is a plain path."""
    prefix = (header(request, b"x-forwarded-prefix") or "").rstrip("/")
    return prefix if re.fullmatch(r"(/[\w~%-][\w.~%-]*)+", prefix, re.ASCII) else ""
