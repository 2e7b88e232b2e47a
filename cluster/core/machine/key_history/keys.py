"""etcd's key ranges: a key and an end, both of any bytes.

An empty end means the key alone, and an end of one NUL means no end. Stored keys are UTF-8, but a
bound need not be: the end of the prefix `¿` is not.
"""

from typing import Final

from tremula.limits.keys import KEY_BYTES_MAX

NO_END: Final = b"\0"


def condition(key: bytes, end: bytes) -> str:
    """Return the SQL condition of a range. It takes `bindings` as `:key` and `:end`."""
    # The cast keeps the bytes as they are, and lets SQLite use the index.
    if not end:
        return "key = CAST(:key AS TEXT)"
    if end == NO_END:
        return "key >= CAST(:key AS TEXT)"
    return "key >= CAST(:key AS TEXT) AND key < CAST(:end AS TEXT)"


def bindings(key: bytes, end: bytes) -> dict[str, int | bytes]:
    """Return the bindings of `condition`. Bytes beyond the longest key change no comparison."""
    return {"key": key[: KEY_BYTES_MAX + 1], "end": end[: KEY_BYTES_MAX + 1]}


def as_text(key: bytes) -> str | None:
    """Return a key as the store has it, or None if it is not UTF-8."""
    try:
        return key.decode()
    except UnicodeDecodeError:
        return None
