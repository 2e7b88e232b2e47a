"""Endpoint verification, tested with the specification's vectors and receivers on loopback."""

from collections.abc import Callable
from http.server import BaseHTTPRequestHandler

import pytest

from hooks.outgoing.address_guard import networks
from hooks.outgoing.http_client import Sender
from hooks.webhooks import verification
from hooks.webhooks.signing import CHALLENGE, RESPONSE, challenge_response
from hooks.webhooks.verification import verification_problem
from tests.harness.servers.receiver import LOOPBACK, Responder, responding, running_receiver

SHARED = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
PRIVATE = "whsk_4uKPjji/dhB8w6GW3YYDnIMYvXcdHrvH6lidTr4Z+EY="
ENDPOINT = "ep_2fVZdC8Kx9TR4ZoCqHWt3NnLgRb"
OTHER = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD"


def test_challenge_responses_match_the_public_vectors() -> None:
    """Responses made with a shared secret and with a key pair match the public test vectors."""
    challenge = "0njH7N3kV5eXPB+/eh+eoA2Ahvz2JgNp0iC/BLOl6yM="
    assert (
        challenge_response(SHARED, challenge) == "v1,2WoO4Z1kjgoudcvk4PX/8LDD6FNJDEUHMtYqZpNx/FA="
    )
    assert (
        challenge_response(PRIVATE, challenge, ENDPOINT)
        == "v2a,t0RDFhzk7OtVzgvMsjuXnodSWuby2BVX+zPqw2/ksUk="
    )


def responding_with(sign: Callable[[str], str], status: int = 204) -> Responder:
    """Return a receiver callback that responds to each challenge with `sign(challenge)`."""

    def respond(handler: BaseHTTPRequestHandler) -> None:
        headers = {RESPONSE: sign(handler.headers[CHALLENGE])}
        responding(status, **headers)(handler)

    return respond


@pytest.mark.parametrize("key", [SHARED, PRIVATE])
async def test_receiver_with_an_active_key_passes(key: str) -> None:
    """A receiver with an active key passes, and each request is signed and has a new challenge."""
    with running_receiver(
        responding_with(lambda challenge: challenge_response(key, challenge, ENDPOINT))
    ) as receiver:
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
        (responding(204), "answered without webhook-challenge-response"),
        (responding_with(lambda challenge: challenge), "with another key"),
        (
            responding_with(lambda challenge: challenge_response(OTHER, challenge)),
            "with another key",
        ),
        (
            responding_with(lambda challenge: f"{challenge_response(SHARED, challenge)} v1,AAAA"),
            "with another key",
        ),
        (responding_with(lambda challenge: "v1,\xe9"), "with another key"),
        (
            responding_with(lambda challenge: challenge_response(SHARED, challenge), 302),
            "answered 302",
        ),
    ],
    ids=["no answer", "an echo", "another key", "a list", "no text", "a redirect"],
)
async def test_wrong_challenge_response_fails(answer: Responder, reason: str) -> None:
    """A missing, echoed, malformed, redirected or wrongly signed response fails, as does a list."""
    with running_receiver(answer) as receiver:
        sender = Sender(networks(LOOPBACK))
        problem = await verification_problem(sender, receiver.url, [SHARED])
        await sender.aclose()
    assert reason in str(problem)


async def test_verification_fails_if_blocked_keyless_or_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Verification sends nothing to a blocked address or without a key, and has a timeout."""

    def silent(handler: BaseHTTPRequestHandler) -> None:
        handler.rfile.read()

    with running_receiver(silent) as receiver:
        guarded = Sender()
        assert "not a public address" in str(
            await verification_problem(guarded, receiver.url, [SHARED])
        )
        assert "requires a secret" in str(await verification_problem(guarded, receiver.url, []))
        assert receiver.received == []
        monkeypatch.setattr(verification, "TIMEOUT_S", 0.2)
        sender = Sender(networks(LOOPBACK))
        problem = await verification_problem(sender, receiver.url, [SHARED])
        await sender.aclose()
    assert "has not answered" in str(problem)
