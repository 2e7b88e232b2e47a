"""Messages as etcd's JSON gateway writes them: 64-bit integers as strings, bytes in Base64, and no
fields that have their default value.

protobuf's own `json_format` is several times slower, and silently drops invalid Base64 characters
and unknown enum names, so a malformed request would change the wrong key.
"""

import re
from base64 import b64decode, b64encode
from typing import Any, Final

from cluster.gateway.etcd import messages as pb

DEPTH_MAX: Final = 100
"""protobuf's limit for binary messages."""
_INTEGER: Final = re.compile(r"-?[0-9]{1,20}")


def to_json(message: pb.Message) -> dict[str, Any]:
    """Convert a message to JSON values."""
    return {
        field.name: [_encode(field, each) for each in value]
        if field.is_repeated
        else _encode(field, value)
        for field, value in message.ListFields()
    }


def from_json(kind: Any, value: Any) -> pb.Message:
    """Build a message from JSON values, ignoring unknown fields. Raises ValueError."""
    return kind(**_decode_fields(kind.DESCRIPTOR, value, DEPTH_MAX))


def _encode(field: Any, value: Any) -> Any:
    kind = field.type
    if kind == field.TYPE_MESSAGE:
        return to_json(value)
    if kind == field.TYPE_BYTES:
        return b64encode(value).decode()
    if kind == field.TYPE_ENUM:
        return field.enum_type.values_by_number[value].name
    return value if kind in (field.TYPE_BOOL, field.TYPE_UINT32) else str(value)


def _decode_fields(descriptor: Any, given: Any, depth: int) -> dict[str, Any]:
    if not isinstance(given, dict):
        raise ValueError(f"expected an object as {descriptor.name}")
    if not depth:
        raise ValueError(f"objects are nested more than {DEPTH_MAX} deep")
    fields = {}
    for field in descriptor.fields:
        value = given.get(field.name, given.get(field.json_name))
        if value is None:
            continue
        if not field.is_repeated:
            fields[field.name] = _decode(field, value, depth)
        elif isinstance(value, list):
            fields[field.name] = [_decode(field, each, depth) for each in value]
        else:
            raise ValueError(f"expected a list as {field.name}")
    return fields


def _decode(field: Any, value: Any, depth: int) -> Any:
    kind, is_text = field.type, isinstance(value, str)
    if kind == field.TYPE_MESSAGE:
        return _decode_fields(field.message_type, value, depth - 1)
    if kind == field.TYPE_BYTES:
        if is_text:
            try:
                return b64decode(value.replace("\n", "").replace("\r", ""), validate=True)
            except ValueError:
                raise ValueError(f"illegal base64 data in {field.name}") from None
    elif kind in (field.TYPE_STRING, field.TYPE_BOOL):
        if isinstance(value, str if kind == field.TYPE_STRING else bool):
            return value
    elif type(value) is int or (is_text and _INTEGER.fullmatch(value)):
        return int(value)  # the message's constructor checks the range
    elif is_text and kind == field.TYPE_ENUM:
        return value  # and the name
    raise ValueError(f"invalid value of {field.name}")
