"""Count the values of a request before it is decoded.

A value takes two or three bytes in a request, and about a hundred once it is decoded.
"""

from typing import Any, Final

from google.protobuf.message import DecodeError

from tremula.limits.keys import ETCD_TXN_PARTS_MAX

REQUEST_VALUES_MAX: Final = 20 * ETCD_TXN_PARTS_MAX
"""Enough for the largest transaction with every field set."""
_VARINT, _DELIMITED = 0, 2
_FIXED_BYTES: Final = {1: 8, 5: 4}  # by wire type
_VARINT_BYTES_MAX: Final = 10


def is_json_excessive(body: bytes) -> bool:
    """Return whether JSON has too many values. Base64 strings contain no commas or brackets."""
    return sum(map(body.count, b",[{")) > REQUEST_VALUES_MAX


def is_protobuf_excessive(kind: Any, data: bytes) -> bool:
    """Count the fields at all levels. Raises DecodeError. Hot path."""
    if len(data) <= 2 * REQUEST_VALUES_MAX:
        return False
    at, enclosing = 0, [(kind.DESCRIPTOR, len(data))]  # each message's type and end
    for _ in range(REQUEST_VALUES_MAX + 1):
        while at >= enclosing[-1][1]:
            enclosing.pop()
            if not enclosing:
                return False
        # A field starts with a tag, which is `field number << 3 | wire type`.
        tag, at = _varint(data, at)
        if (wire_type := tag & 7) == _VARINT:
            _, at = _varint(data, at)
        elif wire_type == _DELIMITED:
            size, at = _varint(data, at)
            field = enclosing[-1][0].fields_by_number.get(tag >> 3)
            if field is not None and field.message_type is not None:
                enclosing.append((field.message_type, at + size))
            else:
                at += size
        elif wire_type in _FIXED_BYTES:
            at += _FIXED_BYTES[wire_type]
        else:
            raise DecodeError(f"invalid wire type {wire_type}")
    return True


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return an integer, and the position after it."""
    value = 0
    for index, byte in enumerate(data[at : at + _VARINT_BYTES_MAX]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, at + index + 1
    raise DecodeError("invalid integer")
