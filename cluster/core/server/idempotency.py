"""Unwrap a request that has an idempotency key, and bind the key to its caller and its content.

From here on it is an ordinary mutation, whose key travels with its request number. So permissions,
veto rules and quotas need not know about keys.
"""

from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Final

from cluster.core.config.server_limits import ServerLimits
from cluster.core.machine.access.secrets import parse_token
from cluster.core.machine.idempotency import DIGEST_BYTES, OperationKey, publish_with_id
from cluster.core.machine.operations import is_text, unwrapped
from cluster.core.machine.publishing import MESSAGE_ID
from cluster.core.server.arguments import check_structure
from cluster.core.server.caller import Caller, pack
from tremula.errors import Malformed
from tremula.limits.keys import IDEMPOTENCY_KEY_BYTES_MAX
from tremula.protocol import CALL, IDEMPOTENT
from tremula.requests import PROPOSED

_CALLER_BYTES: Final = 8


def unwrap(
    caller: Caller, limits: ServerLimits, args: list[Any]
) -> tuple[OperationKey, str, list[Any]]:
    """Return the key, name and arguments of `idempotent [key, context, name, args]`."""
    match args:
        case [text, bytes(context), str(name), list(inner)] if (
            text and is_text(text, IDEMPOTENCY_KEY_BYTES_MAX) and name in PROPOSED
        ):
            check_structure(inner)
        case _:
            raise Malformed(
                f"{IDEMPOTENT}: expected a key of 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes, a binary "
                "context, and the name and arguments of a mutation"
            )
    identity = _identity(caller)
    key = OperationKey(
        digest=_digest([identity, text]),
        caller=_digest(identity)[:_CALLER_BYTES],
        fingerprint=_fingerprint(context, name, inner),
        window_ms=limits.idempotency_window_ms,
        bytes_max=limits.idempotency_bytes_max,
    )
    return key, name, inner


def with_call_forms(
    key: OperationKey, name: str, args: list[Any], resolve: Callable[[str, list[Any]], bool]
) -> OperationKey:
    """Let a call match its repetitions whatever their context, and with or without its topic.

    A call's arguments describe it fully, whereas a gateway's context includes its timeout. The
    first digest remains, because records from before an upgrade have no other.
    """
    name, args = unwrapped(name, args)
    if name != CALL:
        return key
    resolved = list(args)
    resolve(CALL, resolved)
    forms = key.fingerprint, _fingerprint(b"", CALL, args), _fingerprint(b"", CALL, resolved)
    return key._replace(fingerprint=b"".join(dict.fromkeys(forms)))


def _fingerprint(context: bytes, name: str, args: list[Any]) -> bytes:
    """Digest a request with its arguments, because they decide which grants its result needs.

    A message id is left out: it is the key as it was written, with or without quotes.
    """
    if name == CALL:  # a repetition may have another timeout
        return _digest([context, name, args[:-1]])
    if (publish := publish_with_id(name, args)) is None:
        return _digest([context, name, args])
    options = publish[-1]
    message_id = options.pop(MESSAGE_ID)
    fingerprint = _digest([context, name, args])
    options[MESSAGE_ID] = message_id
    return fingerprint


def _identity(caller: Caller) -> list[str]:
    """Return what identifies a caller through every gateway, and after a rotation.

    A token's name does not: a later token may have it too.
    """
    credentials = caller.credentials
    if token := parse_token(credentials.token or ""):
        return ["token", token.id]
    is_anonymous = credentials.token is None and credentials.has_proxy_certificate
    return [] if is_anonymous else ["principal", caller.principal]


def _digest(value: object) -> bytes:
    return blake2b(pack(value), digest_size=DIGEST_BYTES).digest()
