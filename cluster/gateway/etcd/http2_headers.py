"""Recognize malformed HTTP/2 requests (RFC 9113, sections 8.2 and 8.3).

jh2's own checks are much slower, and close the whole connection for one malformed request.
"""

import re
from functools import lru_cache
from typing import Any, Final

from jh2.errors import ErrorCodes

type Headers = list[tuple[bytes, bytes]]
type Fields = list[tuple[Any, ...]]
"""Headers as they are decoded: each has its name, its value and perhaps a flag."""

_REQUIRED: Final = {b":method", b":scheme", b":path"}
_OF_HTTP1: Final = {
    b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"
}  # fmt: skip
_NAME: Final = re.compile(rb"[!-9;-@\[-~]+")  # visible ASCII, without capitals and colons
_LENGTH: Final = re.compile(rb"[0-9]{1,20}")
_NUL, _CR, _LF = b"\0\r\n"
_FIELD_BYTES: Final = 32  # added to the size of each header (section 6.5.2)
_MALFORMED: Final[int] = ErrorCodes.PROTOCOL_ERROR
_TOO_LARGE: Final[int] = ErrorCodes.ENHANCE_YOUR_CALM  # gRPC's RESOURCE_EXHAUSTED


def parse_request(fields: Fields, bytes_max: int, *, has_body: bool) -> dict[bytes, bytes] | int:
    """Return the headers by name, or the code with which to reset the stream. Hot path."""
    if not fields:
        return _MALFORMED
    names, values, *_ = zip(*fields)  # noqa: B905 - `strict` is slow
    text = b"".join(values)
    if len(b"".join(names)) + len(text) + _FIELD_BYTES * len(names) > bytes_max:
        return _TOO_LARGE
    found = dict(zip(names, values))  # noqa: B905
    length = found.get(b"content-length")
    is_valid = (
        _are_request_names(names)
        and found[b":path"]
        and _is_value(text)
        and found.get(b"te", b"trailers").lower() == b"trailers"
        and (length is None or (_LENGTH.fullmatch(length) and (has_body or not int(length))))
    )
    return found if is_valid else _MALFORMED


def are_trailers_valid(trailers: Headers) -> bool:
    return all(_is_field(name) and _is_value(value) for name, value in trailers)


@lru_cache(64)  # a client sends the same names with each call
def _are_request_names(names: tuple[bytes, ...]) -> bool:
    """Check that each pseudo-header appears once, and before the other fields."""
    pseudo = _REQUIRED | {b":authority"} if b":authority" in names else _REQUIRED
    return {*names[: len(pseudo)]} == pseudo and all(map(_is_field, names[len(pseudo) :]))


def _is_value(text: bytes) -> bool:
    return not (_NUL in text or _CR in text or _LF in text)


def _is_field(name: bytes) -> bool:
    return name not in _OF_HTTP1 and _NAME.fullmatch(name) is not None
