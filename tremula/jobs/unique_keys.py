"""The unique key of a job that has `unique` but no `unique_key`: its name and a payload hash."""

import json
import sys
from decimal import Decimal
from hashlib import sha256
from typing import Any, Final

from tremula.values import exact_json, zoned_json
from tremula.values.containers import containers_by_depth

_DIGEST_CHARACTERS: Final = 32
_DIGITS_MAX: Final = 100  # longer numbers are compared as they are written
_OUTER_FRAMES: Final = 4  # the caller, `derive_key`, `dumps` and the innermost value


def derive_key(name: str, payload: bytes) -> str:
    """Return a key that is the same for all notations of a JSON object or array.

    Other payloads are compared as bytes.
    """
    if payload.lstrip().startswith((b"{", b"[")):
        try:
            value = _DECODER.decode(payload.decode())
            if not _has_too_many_levels(value):
                payload = exact_json.dumps(
                    value, any_depth=False, ensure_ascii=False, separators=(",", ":")
                ).encode()
        except ValueError, RecursionError:
            pass  # It is not valid JSON.
    return key_of_bytes(name, zoned_json.without_escapes(payload))


def has_derived_form(key: str, name: str) -> bool:
    """Check whether `derive_key` may have returned this key."""
    prefix, _, digest = key.rpartition(":")
    return prefix == name and len(digest) == _DIGEST_CHARACTERS


def key_of_bytes(name: str, payload: bytes) -> str:
    """Return the key of the exact bytes, which earlier releases used for JSON too."""
    return f"{name}:{sha256(payload).hexdigest()[:_DIGEST_CHARACTERS]}"


def _has_too_many_levels(value: object) -> bool:
    """Whether 0.8 hashed the bytes for every caller: it wrote a `Number` with two frames per level.

    It did so sooner for a caller with a deep stack. The cluster finds such a job by its bytes.
    """
    levels = list(containers_by_depth(value))
    return 2 * len(levels) + _OUTER_FRAMES > sys.getrecursionlimit() and any(
        isinstance(item, exact_json.Number)
        for level in levels
        for container in level
        for item in (container.values() if isinstance(container, dict) else container)
    )


def _number(text: str) -> int | exact_json.Number:
    """Parse a number without rounding, so that 1, 1.0 and 10e-1 are equal."""
    if len(text) > _DIGITS_MAX or abs(int(text.lower().partition("e")[2] or 0)) > _DIGITS_MAX:
        return exact_json.Number(text)
    whole, _, fraction = format(Decimal(text), "f").partition(".")
    fraction = fraction.rstrip("0")
    return exact_json.Number(f"{whole}.{fraction}") if fraction else int(whole)


def _sorted_object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    return exact_json.unique_members(sorted(members, key=lambda member: member[0]))


_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=_sorted_object, parse_float=_number, parse_int=_number
)
