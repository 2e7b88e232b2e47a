"""Standard Webhooks signatures, checked against the public test vectors and the public package."""

import secrets
from base64 import b64encode
from datetime import UTC, datetime

import pytest
from standardwebhooks.webhooks import Webhook, WebhookVerificationError

from hooks.webhooks import signing

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"  # from the public test vectors
BODY = b'{"test": 2432232314}'
PRIVATE = "whsk_4uKPjji/dhB8w6GW3YYDnIMYvXcdHrvH6lidTr4Z+EY="
PUBLIC = "whpk_uWKK13PfwqyOgrqT0OrWKcS2uVD7e89+oUKnkoPjx7w="
CONTACT = (
    b'{"type":"contact.created","timestamp":"2022-11-03T20:26:10.344522Z",'
    b'"data":{"id":"1f81eb52-5198-4599-803e-771906343485"}}'
)


def test_signatures_match_the_public_vectors() -> None:
    """Signing with a shared secret and with a key pair reproduces the public test vectors."""
    found = signing.headers([SECRET], "msg_p5jXN8AQM9LWM0D4loKWxJek", 1614265330, BODY)
    assert found[signing.SIGNATURE] == "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
    found = signing.headers(
        [PRIVATE], "msg_2KWPBgLlAfxdpx2AI54pPJ85f4W", 1674087231, CONTACT,
        "ep_2fVZdC8Kx9TR4ZoCqHWt3NnLgRb",
    )  # fmt: skip
    assert found[signing.SIGNATURE] == (
        "v2a,kG9XaxZjAEpKB8KeQQb5G1Xp73YH5Rf5gxoWe7cg1kYMiyspdtZXe9w+dAwKeOurAwxfqmlOG/"
        "QR4m9s37DzAg=="
    )


def test_receiver_verifies_with_its_id_and_the_public_key() -> None:
    """Verification needs the public key and the receiver's ID, which is signed but never sent, and
    knowing both is not enough to forge a signature."""
    key = f"ep_shop {PUBLIC}"
    given = signing.headers([PRIVATE], "m", 1_000, BODY, "ep_shop")
    assert signing.verify([SECRET, key], given, 1_000, BODY)
    assert not signing.verify([key], given, 1_000, BODY + b" ")
    assert not signing.verify([f"ep_other {PUBLIC}"], given, 1_000, BODY)
    assert not signing.verify([PUBLIC], given, 1_000, BODY)
    known = f"whsec_{PUBLIC.removeprefix(signing.PUBLIC)}"
    assert not signing.verify([key], signing.headers([known], "m", 1_000, BODY), 1_000, BODY)
    for invalid in (PUBLIC, "ep_shop whpk_AAAA", f"ep shop {PUBLIC}", "ep_shop whpk_", PRIVATE):
        assert signing.key_problem(invalid)
    challenge = "0njH7N3kV5eXPB+/eh+eoA2Ahvz2JgNp0iC/BLOl6yM="
    assert signing.challenge_response(f"ep_2fVZdC8Kx9TR4ZoCqHWt3NnLgRb {PUBLIC}", challenge) == (
        "v2a,t0RDFhzk7OtVzgvMsjuXnodSWuby2BVX+zPqw2/ksUk="
    )


@pytest.mark.parametrize("body", [b"{}", '{"name": "Zoë"}'.encode()])
def test_signatures_interoperate_with_the_public_package(body: bytes) -> None:
    """The public package accepts our signatures with either rotating secret, and vice versa."""
    old, new = (f"whsec_{b64encode(secrets.token_bytes(24)).decode()}" for _ in "12")
    now = datetime.now(UTC)
    now_s = int(now.timestamp())
    sent = signing.headers([new, old], "msg_1", now_s, body)
    for secret in (old, new):
        Webhook(secret).verify(body.decode(), sent)
    with pytest.raises(WebhookVerificationError):
        Webhook(SECRET).verify(body.decode(), sent)
    signature = Webhook(old).sign("msg_2", now, body.decode())
    given = {signing.ID: "msg_2", signing.TIMESTAMP: str(now_s), signing.SIGNATURE: signature}
    assert signing.verify([new, old], given, now_s, body)


@pytest.mark.parametrize(
    "changed",
    [
        {"body": b"{ }"},
        {"now_s": 1_000 + signing.TOLERANCE_S + 1},
        {"now_s": 1_000 - signing.TOLERANCE_S - 1},
        {signing.ID: "msg_2"},
        {signing.ID: ""},
        {signing.TIMESTAMP: "1001"},
        {signing.TIMESTAMP: "-5"},
        {signing.SIGNATURE: ""},
        {signing.SIGNATURE: "v1,é"},
        {"secrets": []},
    ],
    ids=repr,
)
def test_any_change_invalidates_the_signature(changed: dict[str, object]) -> None:
    """Verification fails if the body, time, ID, signature or secret does not match."""
    given = signing.headers([SECRET], "msg_1", 1_000, BODY)
    arguments: dict[str, object] = {"secrets": [SECRET], "now_s": 1_000, "body": BODY, **changed}
    given |= {name: str(arguments.pop(name)) for name in list(arguments) if name in given}
    assert signing.verify([SECRET], signing.headers([SECRET], "m", 1_000, BODY), 1_000, BODY)
    assert not signing.verify(given=given, **arguments)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("secret", "problem"),
    [
        (SECRET, None),
        (PRIVATE, None),
        ("whsec_AAAA", "from 16 to 64 bytes, not 3"),
        ("whsec_?", "whsec_ and base64"),
        ("whsk_AAAA", "32 bytes"),
    ],
)
def test_invalid_secret_is_rejected(secret: str, problem: str | None) -> None:
    """An invalid secret is rejected with a message that says what is wrong with it."""
    found = signing.secret_problem(secret)
    assert (found is None) if problem is None else problem in str(found)
