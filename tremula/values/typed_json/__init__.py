"""Convert typed values to JSON data and back; see docs/reference/values.md.

The data never names a class. The reader's annotation alone decides what is constructed, so the
writer reads its own data back, and refuses a value that would arrive changed.
"""

from contextlib import suppress
from typing import Any

from tremula.values.typed_json.comparison import ValueChanged, check_restored
from tremula.values.typed_json.decoding import decode
from tremula.values.typed_json.encoding import encode, is_json
from tremula.values.typed_json.hints import annotation
from tremula.values.typed_json.records import is_record

__all__ = [
    "annotation",
    "check_restored",
    "decode",
    "encode",
    "encode_as",
    "encode_as_own_type",
    "is_json",
]


def encode_as(value: Any, hint: Any) -> Any:
    """Return JSON data from which `decode` restores the value. Raises TypeError or ValueError."""
    data = encode(value)
    if hint is Any or (data is value and type(value) is hint):
        return data
    # Not every JSON reader parses the exact notation for times, so it is the second choice.
    with suppress(TypeError, ValueError):
        _read_back(value, data, hint)
        return data
    data = encode(value, exact_times=True)
    _read_back(value, data, hint)
    return data


def encode_as_own_type(value: Any) -> Any:
    """Like `encode_as`, for a reader whose annotation is unknown, such as that of a signal."""
    if not is_record(value):
        return encode(value)
    try:
        return encode_as(value, type(value))
    except ValueChanged:
        raise
    except (TypeError, ValueError):
        # A reader that asks for this class gets the error, and others can use the data.
        return encode(value)


def _read_back(value: Any, data: Any, hint: Any) -> None:
    try:
        # Decode a copy, because constructors may change the lists and dicts that they get.
        check_restored(value, decode(encode(data), hint), hint)
    except (TypeError, ValueError):
        raise
    except Exception as error:  # validators and constructors may raise anything
        raise ValueError(f"reading the value back raised {error!r}") from error
