"""Convert the path, query and JSON body of an HTTP request to the arguments of a native request.

The names are those of the request table. An effect is an object with one member:
`{"put": {"key": "a", "value": "1"}}`.
"""

from collections.abc import Mapping
from functools import cache
from typing import Annotated, Any, Final, get_args, get_origin

from cluster.core.api.validation import check_names, without_null
from cluster.gateway import schemas
from cluster.gateway.protocol.bodies import bytes_of, dumps_field
from cluster.gateway.schemas.parameters import LeaseId
from tremula.client.api.effects import lease_id
from tremula.errors import Malformed
from tremula.events.topics import did_you_mean
from tremula.protocol import INTEGER_MAX, LINEARIZABLE
from tremula.requests import REQUESTS, Argument
from tremula.requests.types.base import Effects, Level
from tremula.values.exact_json import loads_in_steps

EFFECTS: Final = tuple(name for name, row in REQUESTS.items() if row.effect)
_BOOLEANS: Final = {"": True, "true": True, "1": True, "false": False, "0": False}


@cache
def json_fields(name: str) -> dict[str, Argument]:
    """Return the fields by which HTTP clients give the arguments of a request."""
    row = REQUESTS[name]
    fields = {}
    for each in row.arguments:
        fields[each.name] = each
        if each.type is bytes:
            fields[each.name] = each._replace(type=schemas.Payload)
            encoding = f"{each.name}_encoding"
            fields[encoding] = Argument(encoding, schemas.Encoding, True)
        elif each.type is Effects:
            fields[each.name] = each._replace(type=schemas.Effects)
        elif name in ("put", "increment") and each.name == "lease":
            fields[each.name] = each._replace(type=LeaseId)
        elif name.startswith("publish") and without_null(each.type) != each.type:  # may be null
            fields[each.name] = each._replace(is_optional=True)
    if row.ends_with_level:
        fields["level"] = Argument("level", Level, True)
    return fields


def arguments_of(
    name: str, fields: Mapping[str, Any], texts: Mapping[str, str] | None = None
) -> list[Any]:
    """Return the arguments of a request from JSON `fields` and the `texts` of a path or query."""
    row, known = REQUESTS[name], json_fields(name)
    texts = texts or {}
    required = (each.name for each in known.values() if not each.is_optional)
    check_names({**fields, **texts}, known, required)
    values = [_argument(each, fields, texts) for each in row.arguments]
    if row.ends_with_level:
        return [*values, texts.get("level", fields.get("level", LINEARIZABLE))]
    while values and values[-1] is None:
        values.pop()
    return values


def effects_of(effects: Any) -> list[list[Any]]:
    """Convert effects from JSON to `[name, arguments]` pairs."""
    if not isinstance(effects, list):
        raise Malformed("effects must be a list")
    operations = []
    for effect in effects:
        if not isinstance(effect, dict) or len(effect) != 1:
            raise Malformed('an effect must be an object like {"put": {"key": "a", "value": "1"}}')
        ((name, fields),) = effect.items()
        if name not in EFFECTS:
            hint = did_you_mean(name, EFFECTS) or f"; expected one of {', '.join(EFFECTS)}"
            raise Malformed(f'unknown effect "{name}"{hint}')
        if not isinstance(fields, dict):
            raise Malformed(f'the arguments of the effect "{name}" must be an object')
        operations.append([name, arguments_of(name, fields)])
    return operations


def number(text: str) -> int:
    """Parse a non-negative integer of a path or query, or raise ValueError."""
    if not (text.isascii() and text.isdigit()) or (value := int(text)) > INTEGER_MAX:
        raise ValueError(text)
    return value


def scalar_type(argument: Argument) -> Any:
    """Return the type of a path or query parameter without its annotations."""
    hint = without_null(argument.type)
    return get_args(hint)[0] if get_origin(hint) is Annotated else hint


def parse_text(name: str, scalar: Any, text: str) -> Any:
    """Convert a path or query parameter to its type. A flag without a value is true."""
    try:
        return number(text) if scalar is int else _BOOLEANS[text] if scalar is bool else text
    except ValueError, KeyError:
        expected = "a non-negative integer" if scalar is int else "true or false"
        raise Malformed(f'{name} must be {expected}, got "{text}"') from None


def _argument(argument: Argument, fields: Mapping[str, Any], texts: Mapping[str, str]) -> Any:
    name = argument.name
    if name in texts:
        return parse_text(name, scalar_type(argument), texts[name])
    if name not in fields:
        return None
    if argument.type is bytes:
        return bytes_of(fields, name)
    if name == "lease" and fields[name] is not None:
        if not isinstance(fields[name], str):  # a number may have been rounded
            raise Malformed("lease must be an id in hexadecimal, as a string")
        return lease_id(fields[name])
    return effects_of(fields[name]) if argument.type is Effects else _setting(name, fields[name])


def _setting(name: str, value: Any) -> Any:
    """Convert the numbers in an object to plain ones: only payloads keep their spelling."""
    try:
        return loads_in_steps(dumps_field(value)) if isinstance(value, dict) else value
    except ValueError:
        raise Malformed(f"{name} has an integer that does not fit in 64 bits") from None
