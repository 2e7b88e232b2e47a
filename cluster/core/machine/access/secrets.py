"""Generate and parse token strings.

    trm_ID_SECRET        letters and digits, safe to use in headers, files and shells

The secret encodes 32 random bytes and ends with a six-character checksum. The checksum
distinguishes a typo from a wrong token, and spares secret scanners false positives. The cluster
stores only the SHA-256 of the secret, which is sufficient for an unguessable secret.

This module must not generate random bytes or store a secret.
"""

from collections.abc import Callable
from hashlib import sha256
from string import ascii_lowercase, ascii_uppercase, digits
from typing import Final, NamedTuple
from zlib import crc32

PREFIX: Final = "trm_"
TICKET_PREFIX: Final = "trt_"
"""A stream ticket has the same form with this prefix."""
PREFIXES: Final = (PREFIX, TICKET_PREFIX)
TICKET_MS_DEFAULT: Final = 600_000
TICKET_MS_MAX: Final = 3_600_000
ID_BYTES: Final = 8
SECRET_BYTES: Final = 32
_DIGITS: Final = digits + ascii_uppercase + ascii_lowercase
_VALUES: Final = {digit: value for value, digit in enumerate(_DIGITS)}
_ID_LENGTH, _SECRET_LENGTH, _CHECKSUM_LENGTH = 11, 43, 6  # base 62 for 8, 32 and 4 bytes


class TokenCredentials(NamedTuple):
    """The credentials that a caller presents."""

    id: str
    hash: bytes  # SHA-256 of the secret


def generate_token(
    random_bytes: Callable[[int], bytes], token_id: str | None = None, prefix: str = PREFIX
) -> str:
    """Generate a token. With `token_id`, generate a new secret for that existing token."""
    token_id = token_id or _to_base62(random_bytes(ID_BYTES), _ID_LENGTH)
    text = f"{prefix}{token_id}_{_to_base62(random_bytes(SECRET_BYTES), _SECRET_LENGTH)}"
    return text + _checksum(text)


def parse_token(text: str, prefix: str = PREFIX) -> TokenCredentials | None:
    """Parse a token, or return None if it is malformed or has a wrong checksum."""
    token_id, _, secret = text.removeprefix(prefix).partition("_")
    if (
        not text.startswith(prefix)
        or len(token_id) != _ID_LENGTH
        or len(secret) != _SECRET_LENGTH + _CHECKSUM_LENGTH
        or not _VALUES.keys() >= {*token_id, *secret}
        or _checksum(text[:-_CHECKSUM_LENGTH]) != text[-_CHECKSUM_LENGTH:]
    ):
        return None
    return TokenCredentials(token_id, sha256(secret.encode()).digest())


def _checksum(text: str) -> str:
    return _to_base62(crc32(text.encode()).to_bytes(4), _CHECKSUM_LENGTH)


def _to_base62(data: bytes, length: int) -> str:
    """Encode bytes in base 62, padded with zeros to a fixed length."""
    number, found = int.from_bytes(data), ""
    for _ in range(length):
        number, value = divmod(number, len(_DIGITS))
        found = _DIGITS[value] + found
    assert not number, "the bytes must fit in the digits"
    return found
