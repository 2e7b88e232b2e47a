"""Honour or refuse the headers that change the meaning of a request body (RFC 9110, RFC 9530)."""

import hashlib
import json
import re
from base64 import b64encode
from collections.abc import Iterable, Mapping
from http import HTTPStatus
from typing import Final, NamedTuple

from starlette.exceptions import HTTPException


class _Rule(NamedTuple):
    """The only value that a header may have, and how any other is refused."""

    accepted: bytes | None
    status: HTTPStatus
    advice: str
    response_headers: dict[str, str] | None = None


_RULES: Final = {
    b"content-encoding": _Rule(
        b"identity",
        HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
        "send the body without a content coding",
        {"Accept-Encoding": "identity"},
    ),
    b"transfer-encoding": _Rule(b"chunked", HTTPStatus.BAD_REQUEST, "only chunked is supported"),
    b"content-range": _Rule(None, HTTPStatus.BAD_REQUEST, "send the whole body in one request"),
    b"expect": _Rule(b"100-continue", HTTPStatus.EXPECTATION_FAILED, "use 100-continue"),
}
_DIGEST_HEADERS: Final = (b"content-digest", b"repr-digest", b"digest", b"content-md5")
_ALGORITHMS: Final = {b"sha-256": "sha256", b"sha-512": "sha512", b"sha": "sha1", b"md5": "md5"}
_HEAD_ONLY: Final = frozenset((*_RULES, b"content-type", b"if-match", b"if-none-match"))
CONTENT_HEADERS: Final = frozenset((*_RULES, *_DIGEST_HEADERS))
"""A request with none of these headers needs none of the checks here."""

_CHARSET: Final = re.compile(r';\s*charset\s*=\s*"?([^";\s]*)', re.IGNORECASE)
_KNOWN_CHARSET: Final = re.compile(
    r"utf-?(8|16|32)(be|le)?|(us-)?ascii|iso-8859-\d\d?|latin-?1|windows-125\d"
)


def check_headers(headers: Mapping[bytes, bytes]) -> None:
    """Raise HTTPException for a header that asks for something the gateway does not do."""
    for name, rule in _RULES.items():
        value = headers.get(name)
        if value is not None and _items(value.lower()) - {rule.accepted}:
            detail = f"{name.decode().title()}: {value.decode('latin-1')} is not supported"
            raise HTTPException(rule.status, f"{detail}; {rule.advice}", rule.response_headers)


def check_body(
    body: bytes, headers: Mapping[bytes, bytes], trailers: Iterable[tuple[bytes, bytes]]
) -> None:
    """Raise HTTPException if a digest does not match, or a trailer comes too late to be honoured.

    Digests with unknown algorithms are ignored only if there is another one to verify.
    """
    digests: list[tuple[bytes, bytes]] = []
    for name, value in trailers:
        if name in _HEAD_ONLY:
            detail = f"send {name.decode().title()} as a header, not as a trailer"
            raise HTTPException(HTTPStatus.BAD_REQUEST, detail)
        digests += _digests(name, value)
    for name in _DIGEST_HEADERS:
        if name in headers:
            digests += _digests(name, headers[name])
    known = {(_ALGORITHMS[name], value) for name, value in digests if name in _ALGORITHMS}
    if digests and not known:
        detail = f"expected a digest with one of {b', '.join(_ALGORITHMS).decode()}"
        raise HTTPException(HTTPStatus.BAD_REQUEST, detail)
    for algorithm, value in known:
        if b64encode(hashlib.new(algorithm, body, usedforsecurity=False).digest()) != value:
            detail = f"the body does not match its {algorithm} digest, expected in Base64"
            raise HTTPException(HTTPStatus.BAD_REQUEST, detail)


def json_text(body: bytes, content_type: str) -> str:
    """Decode a JSON body, whose encoding is evident from its first bytes.

    Raise HTTPException if it is invalid, or if the declared charset would give another text.
    """
    declared = _CHARSET.search(content_type)
    charset = declared[1].lower() if declared else ""
    try:
        text = body.decode(json.detect_encoding(body))
    except UnicodeDecodeError as error:
        status = HTTPStatus.UNSUPPORTED_MEDIA_TYPE if charset else HTTPStatus.BAD_REQUEST
        raise HTTPException(status, f"the body must be JSON in UTF-8: {error}") from None
    if charset and _decoded(body, charset) != text:
        detail = f"the charset {charset} is not supported for this body; send JSON in UTF-8"
        raise HTTPException(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, detail)
    return text


def _decoded(body: bytes, charset: str) -> str | None:
    if not _KNOWN_CHARSET.fullmatch(charset):  # Python also has codecs that are slow, or no charset
        return None
    try:
        return body.decode(charset).removeprefix("\ufeff")
    except LookupError, UnicodeDecodeError:
        return None


def _items(value: bytes) -> set[bytes]:
    return {each.strip() for each in value.split(b",")} - {b""}


def _digests(name: bytes, value: bytes) -> list[tuple[bytes, bytes]]:
    """Return the algorithm and the Base64 value of each digest in a field."""
    if name not in _DIGEST_HEADERS:
        return []
    if name == b"content-md5":
        return [(b"md5", value)]
    parts = [each.partition(b";")[0].partition(b"=") for each in _items(value)]
    return [(algorithm.lower(), digest.strip(b":")) for algorithm, _, digest in parts]
