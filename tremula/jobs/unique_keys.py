"""The unique key of a job that has `unique` but no `unique_key`: its name and a payload hash."""

import json
from decimal import Decimal
from hashlib import sha256
from typing import Any, Final

from tremula.values import exact_json, zoned_json

_DIGEST_CHARACTERS: Final = 32
_DIGITS_MAX: Final = 100  # longer numbers are compared as they are written


def derive_key(name: str, payload: bytes) -> str:
    """Return a key that is the same for all notations of a JSON object or array.

    Other payloads are compared as bytes.
    """
    if payload.lstrip().startswith((b"{", b"[")):
        try:
            value = _DECODER.decode(payload.decode())
            payload = _dumps(value).encode()
        except ValueError, RecursionError:
            pass  # It is not valid JSON, or too deep.
    return key_of_bytes(name, zoned_json.without_escapes(payload))


def has_derived_form(key: str, name: str) -> bool:
    """Check whether `derive_key` may have returned this key."""
    prefix, _, digest = key.rpartition(":")
    return prefix == name and len(digest) == _DIGEST_CHARACTERS


def key_of_bytes(name: str, payload: bytes) -> str:
    """Return the key of the exact bytes, which a stored job may have for JSON too."""
    return f"{name}:{sha256(payload).hexdigest()[:_DIGEST_CHARACTERS]}"


def _dumps(value: object) -> str:
    """Unlike `exact_json.dumps`, raise RecursionError at the depth that stored keys imply.

    That depth decides between two keys, and a retry across the upgrade needs the same one.
    """
    try:
        return _ENCODER.encode(value)
    except TypeError:  # it contains a `Number`
        return _encode(value)


def _encode(value: object) -> str:
    if isinstance(value, exact_json.Number):
        return value.text
    if type(value) is int:
        return repr(value)
    if isinstance(value, dict):
        members = (f"{_ENCODER.encode(name)}:{_encode(each)}" for name, each in value.items())
        return f"{{{','.join(members)}}}"
    if isinstance(value, list):
        return f"[{','.join(_encode(each) for each in value)}]"
    return _ENCODER.encode(value)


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
_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))
