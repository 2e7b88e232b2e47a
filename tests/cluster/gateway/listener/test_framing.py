"""Requests on raw sockets: upgrade offers, pipelining, and bodies that never become complete."""

import json
import socket
from collections.abc import Callable
from itertools import count

import pytest

from cluster.gateway.routes.table import ROUTES
from tests.cluster.gateway.examples import parse_example
from tests.cluster.gateway.live import (
    INCOMING,
    WEBSOCKET,
    LiveGateway,
    chunked,
    head,
    request,
    signature,
)

H2C = ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABk")
OFFERS = (H2C, WEBSOCKET, ("Connection: close, upgrade", "Upgrade: TLS/1.3, h2c"))
NUMBERS = count()
Encode = Callable[..., bytes]


@pytest.mark.parametrize("offer", OFFERS)
@pytest.mark.parametrize("encode", [request, chunked])
def test_an_upgrade_offer_is_ignored(
    live: LiveGateway, offer: tuple[str, ...], encode: Encode
) -> None:
    """The body is stored whole, wherever the request is split into packets."""
    size = len(encode("PUT", "/kv/offer", b"value 0000", *offer))
    for split in (size, size - 1, size - 10, size - 25, size - 40, 3):
        value = b"value %04d" % next(NUMBERS)
        sent = encode("PUT", "/kv/offer", value, *offer)
        with live.connect() as connection:
            connection.socket.sendall(sent[:split])
            live.api("GET", "/whoami")  # the gateway has read the first part by now
            connection.socket.sendall(sent[split:])
            assert connection.read().status == 200
        assert live.api("GET", "/kv/offer").body == value


def test_a_body_that_looks_like_a_request_is_only_a_body(live: LiveGateway) -> None:
    """After an upgrade offer, the parser must not treat the body as the next request."""
    live.api("PUT", "/kv/kept", b"1")
    body = head("DELETE", "/kv/kept") + bytes(range(256)) * 2_000
    assert live.exchange(request("PUT", "/kv/outer", body, *H2C)).status == 200
    assert (live.api("GET", "/kv/outer").body, live.api("GET", "/kv/kept").body) == (body, b"1")


def test_pipelined_requests_are_served_in_order(live: LiveGateway) -> None:
    """Order holds with and without upgrade offers and across reads, and the connection stays
    usable."""
    values = [b"%d" % number * 500 for number in range(42)]
    sent = b"".join(
        (request, chunked)[number % 2]("PUT", "/kv/piped", value, *H2C[: number % 3 * 2])
        + head("GET", "/kv/piped", *OFFERS[number % 2])
        for number, value in enumerate(values)
    )
    with live.connect() as connection:
        connection.socket.sendall(sent)
        assert [connection.read().body for _ in values * 2][1::2] == values
        connection.socket.sendall(head("GET", "/kv/piped"))
        assert connection.read().body == values[-1]


@pytest.mark.parametrize(
    ("following", "status"),
    [
        (b"no request\r\n\r\n", 400),
        (head("PUT", "/kv/never", "Transfer-Encoding: chunked") + b"1\r\nx\r\nzz\r\n", 400),
        (head("PUT", "/kv/never", "Content-Length: 9") + b"half", 400),
        (head("GET", "/kv/never")[:-5], 400),
        (head("GET", "/kv/never", "X-Long: " + "x" * 1_000_000), 431),
        (head("GET", "/events/stream?pattern=a..b", *WEBSOCKET[:2]), 400),
    ],
    ids=["garbage", "bad chunk", "half a body", "half a head", "huge head", "bad handshake"],
)
def test_a_refusal_follows_the_responses_to_earlier_requests(
    live: LiveGateway, following: bytes, status: int
) -> None:
    """Otherwise the client would mistake the refusal for the response to a committed write."""
    with live.connect() as connection:
        connection.socket.sendall(request("PUT", "/kv/first", b"1") * 2 + following)
        if b"stream" not in following:
            connection.socket.shutdown(socket.SHUT_WR)
        assert [connection.read().status for _ in range(3)] == [200, 200, status]
    assert live.api("GET", "/kv/never").status == 404


def test_a_complete_request_is_served_after_a_half_close(live: LiveGateway) -> None:
    """The client of a committed write gets its response."""
    with live.connect() as connection:
        connection.socket.sendall(request("PUT", "/kv/half", b"1") + head("GET", "/kv/half"))
        connection.socket.shutdown(socket.SHUT_WR)
        assert connection.read_all() == [200, 200]


@pytest.mark.slow
def test_no_route_acts_on_an_incomplete_body(live: LiveGateway) -> None:
    """This holds even if the partial body is valid by itself, or the route takes no body."""
    examples = [parse_example(route, {}) for route in ROUTES if route.method != "GET"]
    targets = [(each.method, each.target, each.body or b"{}") for each in examples]
    with live.unchanged():
        for method, target, body in [*targets, ("POST", INCOMING, b"{}")]:
            signed = signature(body)
            for sent in (
                request(method, target, body + b" ", signed)[:-1],
                request(method, target, body + b" ", signed, *H2C)[:-1],
                chunked(method, target, body, signed)[:-2],
            ):
                with live.connect() as connection:
                    connection.socket.sendall(sent)
                    live.api("GET", "/whoami")  # the handler has started by now
                    connection.socket.shutdown(socket.SHUT_WR)
                    (status,) = connection.read_all()
                    assert 400 <= status < 500, sent
            with live.connect() as connection:
                connection.socket.sendall(sent)  # then disconnect without reading


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (request("PUT", "/kv/never", b"ab", "Content-Length: 1"), 400),
        (chunked("PUT", "/kv/never", b"ab", "Content-Length: 2"), 400),
        (chunked("PUT", "/kv/never", b"ab", "Content-Length: 2", *H2C), 400),
        (head("DELETE", "/kv/never", "Transfer-Encoding: identity"), 400),
        (head("PUT", "/kv/never", "Transfer-Encoding: gzip", *H2C), 400),
        (head("PUT", "/kv/never").replace(b"1.1", b"1.0") + b"no length", 411),
        (head("PUT", "/kv/never", f"Content-Length: {2**40}"), 413),
        (request("PUT", "/kv/never#fragment", b"1"), 400),
        (request("PUT", "/kv/" + "k" * 40_000, b"1"), 431),
        (chunked("PUT", "/kv/never", b"ab", trailer="X: " + "x" * 100_000), 431),
        (request("PUT", "/kv/never", bytes(20_000_000), "Connection: close"), 413),
        (request("PUT", "/kv/never", bytes(20_000_000), "Expect: 100-continue"), 413),
        (chunked("PUT", "/kv/never", b"", "Expect: 100-continue")[:-5] + b"zz\r\n", 400),
        (chunked("PUT", "/kv/never", b"ab", trailer="Expect: 100-continue"), 400),
        (head("CONNECT", "/kv/never"), 400),
    ],
    ids=count(),
)
def test_ambiguous_or_oversized_framing_is_refused(
    live: LiveGateway, sent: bytes, status: int
) -> None:
    """The request is refused at once with a problem document."""
    with live.unchanged():
        response = live.exchange(sent)
    assert (response.status, json.loads(response.body)["outcome"]) == (status, "did not happen")


def test_a_client_that_expects_100_continue(live: LiveGateway) -> None:
    """After an early refusal the client may omit its body, so the connection is closed."""
    expecting = ("Content-Length: 2", "Expect: 100-continue", *H2C)
    with live.connect() as connection:
        connection.socket.sendall(head("PUT", "/kv/expected", *expecting))
        assert connection.read().status == 100
        connection.socket.sendall(b"ab")
        assert connection.read().status == 200
        connection.socket.sendall(head("PUT", "/kv/expected?ttl=1", *expecting))
        assert connection.read_all() == [400]
    assert live.api("GET", "/kv/expected").body == b"ab"
