"""Convert typed values to JSON data and back; see docs/reference/values.md.

The data never names a class. The reader's annotation alone decides what is constructed, so the
writer reads its own data back, and refuses or reports a value that would arrive changed.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from tremula.values import zoned_json
from tremula.values.typed_json.changes import Severity, ValueChanged, ValueRefused, report
from tremula.values.typed_json.comparison import find_changes
from tremula.values.typed_json.decoding import REQUIRES_KEYS, decode, decode_complete
from tremula.values.typed_json.encoding import COLLECTIONS, SCALARS, encode, is_json
from tremula.values.typed_json.excluded import IS_RESULT
from tremula.values.typed_json.hints import annotation
from tremula.values.typed_json.records import is_record

__all__ = [
    "Severity",
    "annotation",
    "decode",
    "decode_result",
    "encode",
    "encode_as",
    "encode_as_own_type",
    "encode_members",
    "encode_result",
    "is_json",
]


def encode_as(value: Any, hint: Any, tolerated: Severity = Severity.NONE) -> Any:
    """Return JSON data from which `decode` restores the value. Raises TypeError or ValueError."""
    changes: list[ValueChanged] = []
    data = encode(value, changes=changes)
    if hint is not Any and not (data is value and type(value) is hint):
        data, found = _choose_notation(value, data, hint)
        changes += found
    if changes:
        report(changes, tolerated, hint)
    return data


def encode_result(value: Any, hint: Any) -> Any:
    """Like `encode_as`, but without what the value's classes leave out. Raises HazardError too."""
    token = IS_RESULT.set(True)
    try:
        return encode_as(value, hint, Severity.LOST)
    finally:
        IS_RESULT.reset(token)


def decode_result(data: Any, hint: Any, body: bytes | None = None) -> Any:
    """Reverse `encode_result`. With `body`, check the data as `decode_complete` does."""
    token = IS_RESULT.set(True)
    try:
        return decode(data, hint) if body is None else decode_complete(data, hint, body)
    finally:
        IS_RESULT.reset(token)


def encode_as_own_type(
    value: Any,
    unreadable: dict[type, Exception] | None = None,
    *,
    tolerated: Severity = Severity.OMITTED,
    exact_times: bool = False,
) -> Any:
    """Like `encode_as`, for a reader whose annotation is unknown, such as that of a signal.

    A class that cannot read its own data is added to `unreadable`, with its error.
    """
    if not is_record(value):
        return encode(value, exact_times=exact_times)
    try:
        return encode_as(value, type(value), tolerated)
    except ValueChanged as change:
        raise ValueRefused(str(change), change.severity) from None
    except (TypeError, ValueError) as error:
        # A reader that asks for this class gets the error, and others can use the data.
        if unreadable is not None:
            unreadable[type(value)] = error
        return encode(value, exact_times=exact_times)


def encode_members(value: Any, unreadable: dict[type, Exception] | None = None) -> Any:
    """Like `encode_as_own_type`, and also for the records inside dicts, lists and tuples."""
    token = REQUIRES_KEYS.set(unreadable is not None)  # as for the reader of a key
    try:
        data = _with_encoded_records(value, unreadable)
        return data if is_record(value) else encode(data)
    except RecursionError:
        raise ValueError("the value contains itself, or is nested too deeply") from None
    finally:
        REQUIRES_KEYS.reset(token)


def _with_encoded_records(value: Any, unreadable: dict[type, Exception] | None) -> Any:
    if type(value) in SCALARS:
        return value
    if is_record(value):
        # The value of a key may omit nothing, because it is the only copy.
        tolerated = Severity.OMITTED if unreadable is None else Severity.CONVERTED
        return encode_as_own_type(value, unreadable, tolerated=tolerated)
    if isinstance(value, dict):
        return {key: _with_encoded_records(item, unreadable) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_with_encoded_records(item, unreadable) for item in value]
    if unreadable is not None:
        _find_unreadable(value, unreadable)
    return value


def _find_unreadable(value: Any, unreadable: dict[type, Exception]) -> None:
    """Search the other containers, whose records are stored without a comparison."""
    if is_record(value):
        try:
            decode(zoned_json.as_read(encode(value)), type(value))
        except Exception as error:  # validators and constructors may raise anything
            unreadable[type(value)] = error
    elif isinstance(value, (*COLLECTIONS, Mapping)):
        for item in value.values() if isinstance(value, Mapping) else value:
            _find_unreadable(item, unreadable)


def _choose_notation(value: Any, plain: Any, hint: Any) -> tuple[Any, list[ValueChanged]]:
    """Use the exact notation for times only if it helps, since not every JSON reader parses it."""
    try:
        changes = _read_back(value, plain, hint)
    except TypeError, ValueError:
        exact = encode(value, exact_times=True, changes=[])
        return exact, _read_back(value, exact, hint)
    if changes:
        with suppress(TypeError, ValueError):
            exact = encode(value, exact_times=True, changes=[])
            remaining = changes if exact == plain else _read_back(value, exact, hint)
            if len(remaining) < len(changes):
                return exact, remaining
    return plain, changes


def _read_back(value: Any, data: Any, hint: Any) -> list[ValueChanged]:
    try:
        # Decode a copy, because constructors may change the lists and dicts that they get.
        restored = decode(zoned_json.as_read(data), hint)
    except TypeError, ValueError:
        raise
    except Exception as error:  # validators and constructors may raise anything
        raise ValueError(f"reading the value back raised {error!r}") from error
    return find_changes(value, restored, hint)
