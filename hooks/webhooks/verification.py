"""Endpoint verification, an extension of Standard Webhooks: before anything is delivered, whoever
runs the receiver shows that he holds its key, and so that he wants to be one.

The sender posts a random challenge; the answer has it signed with a key that is derived from the
receiver's own, so that neither an echo nor a stranger's receiver passes.
"""

from __future__ import annotations

import secrets
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from hmac import compare_digest
from time import time
from types import MappingProxyType
from typing import Final

import trio

from hooks.webhooks import signing
from hooks.webhooks.http_client import NotSent, Sender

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
    """Ask a receiver for its proof: why it has none, or None if it passed. `keys`: all that are in
    force, `whsec_` or `whsk_`; `own_headers`: what each of its requests has."""
    if not keys:
        return "verification needs a secret, which the receiver has as well"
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
            answer = await sender.post(url, headers, _BODY)
        except NotSent as error:
            return str(error)
        if not answer.is_taken:
            return f"{url} answered {answer.status}"
        shown = answer.headers.get(signing.RESPONSE)
        if shown is None:
            return f"{url} answered without {signing.RESPONSE}"
        rights = [signing.response(key, challenge, endpoint_id).encode() for key in keys]
        if any(compare_digest(shown.encode(), right) for right in rights):
            return None
        return f"{url} signed the challenge with another key"
    return f"{url} has not answered within {TIMEOUT_S} s"
