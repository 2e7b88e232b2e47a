"""Headers that change the meaning of a request are honoured or refused, and never ignored."""

import hashlib
from base64 import b64encode

import pytest

from cluster.gateway.routes.table import ROUTES
from tests.cluster.gateway.examples import parse_example
from tests.cluster.gateway.live import INCOMING, LiveGateway, chunked, request, signature

BODY = b'{"then": [{"put": {"key": "content", "value": "1"}}]}'
TARGETS = (
    ("PUT", "/kv/content"), ("POST", "/topics/content"), ("POST", "/requests/content"),
    ("POST", "/txn"), ("POST", INCOMING),
)  # fmt: skip


def digest(algorithm: str, body: bytes = BODY) -> str:
    return b64encode(hashlib.new(algorithm, body).digest()).decode()


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        (["Content-Encoding: gzip"], 415),
        (["Content-Encoding: identity", "Content-Encoding: br"], 415),
        (["Content-Encoding: br", "Content-Encoding: identity"], 415),
        (["Content-Range: bytes 0-52/100"], 400),
        (["Expect: 200-ok"], 417),
        (["Content-Type: text/plain", "Content-Type: image/png"], 400),
        (["Authorization: Bearer a", "Authorization: Bearer b"], 400),
        (["Idempotency-Key: a", "Idempotency-Key: b"], 400),
        ([f"Content-MD5: {digest('md5', b'other')}"], 400),
        ([f"Content-Digest: md5=:{digest('md5')}:, sha-256=:{digest('sha256', b'')}:"], 400),
        ([f"Repr-Digest: sha-512=:{digest('sha256')}:"], 400),
        (["Digest: SHA-256=AAAA"], 400),
        (["Content-Digest: crc32c=:AAAAAA==:"], 400),
    ],
    ids=str,
)
def test_a_header_that_cannot_be_honoured_is_refused(
    live: LiveGateway, headers: list[str], status: int
) -> None:
    """This applies to routes for bytes, routes for JSON and incoming webhooks."""
    with live.unchanged():
        for method, path in TARGETS:
            sent = request(method, path, BODY, signature(BODY), *headers)
            assert live.exchange(sent).status == status, path


@pytest.mark.parametrize(
    "header",
    [
        "Content-Encoding: Identity",
        "Content-Type: application/x-www-form-urlencoded",
        "Content-Type: text/plain; charset=ISO-8859-1",
        f"Content-MD5: {digest('md5')}",
        f"Content-Digest: crc32c=:AAAAAA==:, sha-256=:{digest('sha256')}:",
        f"Digest: SHA-512={digest('sha512')}",
    ],
)
def test_a_header_that_changes_nothing_is_accepted(live: LiveGateway, header: str) -> None:
    """The header is also accepted if it is repeated."""
    for method, path in TARGETS:
        sent = request(method, path, BODY, signature(BODY), header, header)
        assert live.exchange(sent).status < 300, path


def test_transfer_codings_and_trailers(live: LiveGateway) -> None:
    """A trailer is never taken for a header, but a digest in it is verified."""
    sent = chunked("PUT", "/kv/content", BODY)
    with live.unchanged():
        assert live.exchange(sent.replace(b"chunked", b"gzip, chunked")).status == 400
        for trailer in ("Content-Encoding: gzip", 'If-Match: "1"', "Content-MD5: AAAA"):
            assert live.exchange(chunked("PUT", "/kv/content", BODY, trailer=trailer)).status == 400
    for trailer in ("Authorization: Bearer wrong", f"Content-MD5: {digest('md5')}"):
        assert live.exchange(chunked("PUT", "/kv/content", BODY, trailer=trailer)).status == 200


@pytest.mark.parametrize(
    ("encoding", "charset", "status"),
    [
        ("utf-8", "; charset=UTF-8", 200), ("utf-8-sig", "", 200), ("utf-16", "", 200),
        ("utf-16", '; charset="utf-16"', 200), ("utf-8", "; charset=iso-8859-1", 415),
        ("latin-1", "; charset=iso-8859-1", 415), ("latin-1", "", 400),
        ("utf-8", "; charset=punycode", 415),
    ],
)  # fmt: skip
def test_the_charset_of_json(live: LiveGateway, encoding: str, charset: str, status: int) -> None:
    """The text is stored as the client meant it, or not at all."""
    live.api("DELETE", "/kv/charset")
    body = '{"then": [{"put": {"key": "charset", "value": "é"}}]}'.encode(encoding)
    response = live.api("POST", "/txn", body, Content_Type=f"application/json{charset}")
    stored = live.client.get("charset")
    assert response.status == status
    assert (stored and stored.value) == ("é".encode() if status == 200 else None)


@pytest.mark.slow
def test_no_route_ignores_a_safeguard_or_a_body(live: LiveGateway) -> None:
    """A client that sends one relies on it."""
    with live.unchanged():
        for route in ROUTES:
            example = parse_example(route, {})
            method, target, body = example.method, example.target, example.body
            headers = ['If-Match: "1"']
            if method != "GET":
                headers += [
                    "If-None-Match: *",
                    "If-Unmodified-Since: Sat, 01 Jan 2000 00:00:00 GMT",
                ]
            for header in headers:
                if header.partition(":")[0] not in route.headers:
                    response = live.exchange(request(method, target, body, header))
                    assert (response.status, b"remove it" in response.body) == (400, True), target
            if route.body is not bytes:
                for ignored in (b'{"unexpected": 1}', b"a=1"):
                    assert live.api(method, target, ignored).status == 400, target


def test_a_transaction_checks_both_parts_of_a_condition(live: LiveGateway) -> None:
    """A matching value does not hide a wrong revision."""
    live.api("PUT", "/kv/conditions", b"1")
    condition = {"key": "conditions", "value": "1", "revision": 0}
    assert live.api("POST", "/txn", {"if": [condition]}).json["succeeded"] is False
