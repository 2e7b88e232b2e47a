"""Endpoint verification, an extension of Standard Webhooks.

Before any delivery, the receiver proves that it has the webhook's key and so wants the events. The
sender posts a random challenge, and the receiver signs it with a key derived from its own. Neither
an echo server nor an unrelated receiver can pass.
"""

import secrets
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from hmac import compare_digest
from time import time
from types import MappingProxyType
from typing import Final

import trio

from hooks.outgoing.http_client import NotSent, Sender
from hooks.webhooks import signing

TIMEOUT_S: Final = 15
_BODY: Final = b"{}"
_NONE: Final[Mapping[str, str]] = MappingProxyType({})


async def verification_problem(
    sender: Sender,
    url: str,
    keys: Sequence[str],
    endpoint_id: str = "",
    own_headers: Mapping[str, str] = _NONE,
    wall_s: Callable[[], float] = time,
) -> str | None:
    """Challenge a receiver. Return why it failed, or None if it passed.

    `keys` are all active `whsec_` or `whsk_` keys. `own_headers` are the webhook's fixed headers.
    """
    if not keys:
        return "verification requires a secret that is shared with the receiver"
    challenge = b64encode(secrets.token_bytes(32)).decode()
    message_id = f"verify_{secrets.token_hex(16)}"
    headers = {
        **own_headers,
        "Content-Type": "application/json",
        signing.CHALLENGE: challenge,
        **signing.headers(keys, message_id, int(wall_s()), _BODY, endpoint_id),
    }
    with trio.move_on_after(TIMEOUT_S):
        try:
            response = await sender.post(url, headers, _BODY)
        except NotSent as error:
            return str(error)
        if not response.is_success:
            return f"{url} answered {response.status}"
        received = response.headers.get(signing.RESPONSE)
        if received is None:
            return f"{url} answered without {signing.RESPONSE}"
        expected = [
            signing.challenge_response(key, challenge, endpoint_id).encode() for key in keys
        ]
        if any(compare_digest(received.encode(), each) for each in expected):
            return None
        return f"{url} signed the challenge with another key"
    return f"{url} has not answered within {TIMEOUT_S} s"
