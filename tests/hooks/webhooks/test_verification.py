"""Endpoint verification, against the vectors of the specification and receivers on loopback."""

from __future__ import annotations

from collections.abc import Callable
from http.server import BaseHTTPRequestHandler

import pytest

from hooks.webhooks import verification
from hooks.webhooks.address_guard import networks
from hooks.webhooks.http_client import Sender
from hooks.webhooks.signing import CHALLENGE, RESPONSE, response
from hooks.webhooks.verification import verification_problem
from tests.hooks.receiver import LOOPBACK, Answers, answering, receiving

SHARED = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
PRIVATE = "whsk_4uKPjji/dhB8w6GW3YYDnIMYvXcdHrvH6lidTr4Z+EY="
ENDPOINT = "ep_2fVZdC8Kx9TR4ZoCqHWt3NnLgRb"
OTHER = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD"


def test_the_public_vectors_come_out() -> None:
    """Of both schemes."""
    challenge = "0njH7N3kV5eXPB+/eh+eoA2Ahvz2JgNp0iC/BLOl6yM="
    assert response(SHARED, challenge) == "v1,2WoO4Z1kjgoudcvk4PX/8LDD6FNJDEUHMtYqZpNx/FA="
    assert (
        response(PRIVATE, challenge, ENDPOINT) == "v2a,t0RDFhzk7OtVzgvMsjuXnodSWuby2BVX+zPqw2/ksUk="
    )


def holding(sign: Callable[[str], str], status: int = 204) -> Answers:
    """A receiver that answers each challenge."""

    def answer(handler: BaseHTTPRequestHandler) -> None:
        shown = {RESPONSE: sign(handler.headers[CHALLENGE])}
        answering(status, **shown)(handler)

    return answer


@pytest.mark.parametrize("key", [SHARED, PRIVATE])
async def test_a_receiver_with_a_key_in_force_passes(key: str) -> None:
    """Each time with a challenge of its own, and a signature like any delivery."""
    with receiving(holding(lambda asked: response(key, asked, ENDPOINT))) as receiver:
        sender = Sender(networks(LOOPBACK))
        for _ in range(2):
            assert await verification_problem(sender, receiver.url, [OTHER, key], ENDPOINT) is None
        await sender.aclose()
        first, second = receiver.received
    assert first.headers[CHALLENGE] != second.headers[CHALLENGE]
    assert len(first.headers["webhook-signature"].split()) == 2


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (answering(204), "answered without webhook-challenge-response"),
        (holding(lambda asked: asked), "with another key"),
        (holding(lambda asked: response(OTHER, asked)), "with another key"),
        (holding(lambda asked: f"{response(SHARED, asked)} v1,AAAA"), "with another key"),
        (holding(lambda asked: "v1,\xe9"), "with another key"),
        (holding(lambda asked: response(SHARED, asked), 302), "answered 302"),
    ],
    ids=["no answer", "an echo", "another key", "a list", "no text", "a redirect"],
)
async def test_nobody_else_passes(answer: Answers, reason: str) -> None:
    """No echo, no other key, no list, no redirect."""
    with receiving(answer) as receiver:
        sender = Sender(networks(LOOPBACK))
        problem = await verification_problem(sender, receiver.url, [SHARED])
        await sender.aclose()
    assert reason in str(problem)


async def test_who_cannot_be_asked_has_not_passed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is sent inside, or without a key; a silent receiver costs a bounded time."""

    def silent(handler: BaseHTTPRequestHandler) -> None:
        handler.rfile.read()

    with receiving(silent) as receiver:
        closed = Sender()
        assert "not on the internet" in str(
            await verification_problem(closed, receiver.url, [SHARED])
        )
        assert "needs a secret" in str(await verification_problem(closed, receiver.url, []))
        assert receiver.received == []
        monkeypatch.setattr(verification, "TIMEOUT_S", 0.2)
        sender = Sender(networks(LOOPBACK))
        problem = await verification_problem(sender, receiver.url, [SHARED])
        await sender.aclose()
    assert "has not answered" in str(problem)
