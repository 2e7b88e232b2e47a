"""Evaluate `If-Match` and `If-None-Match` (RFC 9110, section 13)."""

import re
from http import HTTPStatus
from typing import Final, NamedTuple

from starlette.requests import HTTPConnection
from starlette.responses import Response

from cluster.gateway.protocol.headers import header
from cluster.gateway.protocol.problems import problem
from tremula.errors import Malformed

ANY: Final = "*"
# An ETag, such as "7" or the weak W/"7", and a comma-separated list of them.
_TAG: Final = r'(W/)?"([\x21\x23-\x7e\x80-\xff]*)"'
_LIST: Final = re.compile(rf"[ \t,]*+(?:{_TAG}[ \t]*+(?:,[ \t,]*+|\Z))*+")


class Tags(NamedTuple):
    """The value of one precondition header."""

    values: frozenset[str] = frozenset()  # without quotes
    is_any: bool = False  # `*`

    def matches(self, tag: str | None) -> bool:
        """Return whether this covers an existing representation, which may have no tag."""
        return self.is_any or tag in self.values


class Preconditions(NamedTuple):
    """The preconditions of a request. None stands for an absent header."""

    match: Tags | None  # without weak tags, which never pass the strong comparison
    none_match: Tags | None

    @classmethod
    def of(cls, request: HTTPConnection) -> Preconditions | None:
        """Parse the headers, or return None if there are none. Hot path.

        An invalid value matches nothing in a read. In a write it raises Malformed, because
        `If-None-Match` would then protect nothing.
        """
        match, none_match = header(request, b"if-match"), header(request, b"if-none-match")
        if match is None and none_match is None:
            return None
        is_read = request.scope.get("method", "GET") in ("GET", "HEAD")
        return cls(_parse("If-Match", match, is_read), _parse("If-None-Match", none_match, is_read))


def read_status(request: HTTPConnection, tag: str | None) -> HTTPStatus | None:
    """Return 412 or 304 if a precondition stops the read of an existing representation."""
    if (conditions := Preconditions.of(request)) is None:
        return None
    if conditions.match is not None and not conditions.match.matches(tag):
        return HTTPStatus.PRECONDITION_FAILED
    if conditions.none_match is not None and conditions.none_match.matches(tag):
        return HTTPStatus.NOT_MODIFIED
    return None


def conditional(request: HTTPConnection, response: Response) -> Response:
    """Return the successful response to a read, or 412 or 304 in its place."""
    etag = response.headers.get("etag")
    status = read_status(request, etag and etag.strip('"'))
    if status is HTTPStatus.PRECONDITION_FAILED:
        return problem(status, f"If-Match does not match: the ETag is {etag or 'absent'}")
    if status is HTTPStatus.NOT_MODIFIED:
        omitted = ("content-length", "content-type")
        headers = {name: text for name, text in response.headers.items() if name not in omitted}
        return Response(None, status, headers)
    return response


def _parse(name: str, text: str | None, is_read: bool) -> Tags | None:
    if text is None:
        return None
    text = text.strip(" \t")
    if text == ANY:
        return Tags(is_any=True)
    if text.isascii() and text.isdigit():  # a revision whose quotes a shell has removed
        return Tags(frozenset((text,)))
    if _LIST.fullmatch(text):
        tags = re.findall(_TAG, text)
        return Tags(frozenset(tag for weak, tag in tags if not weak or name != "If-Match"))
    if is_read:
        return Tags()
    raise Malformed(f'{name}: expected * or quoted ETags such as "7", "9"')
