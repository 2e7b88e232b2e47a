"""From what an HTTP request says to the arguments of a request of the cluster.

The names are those of cluster/requests.py, in the path, the query or a JSON body. An effect is an
object with one member, `{"put": {"key": "a", "value": "1"}}`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any, Final

from cluster.errors import Malformed
from cluster.gateway.bodies import bytes_of, dumps
from cluster.protocol import INTEGER_MAX, LINEARIZABLE
from cluster.requests import REQUESTS, Argument, Kind
from pubsub.topics import did_you_mean

HAS_LEVEL: Final = (Kind.READ, Kind.PAGE, Kind.SEARCH)
_BYTES: Final = ("payload", "value")
_NUMBERS: Final = ("revision", "id")
"""Of operations, whose arguments have no types in the table: the state machine checks them."""
_TRUTH: Final = {"": True, "true": True, "1": True, "false": False, "0": False}


def arguments_of(
    name: str, fields: Mapping[str, Any], texts: Mapping[str, str] | None = None
) -> list[Any]:
    """The arguments of the request `name`. `fields` have their JSON types; `texts`, of a query or a
    path, get those of the table."""
    row = REQUESTS[name]
    texts = texts or {}
    known = [argument.name for argument in row.arguments]
    taken = {*known, *(f"{each}_encoding" for each in known if each in _BYTES)}
    if row.kind in HAS_LEVEL:
        taken.add("level")
    for given in (*fields, *texts):
        if given not in taken:
            has = f"; there are {', '.join(known)}" if known else ""
            raise Malformed(f'there is no "{given}" here{did_you_mean(given, known) or has}')
    if name.startswith("publish"):
        fields = {"key": None, **fields}  # most events have none
    found = [_argument(argument, fields, texts) for argument in row.arguments]
    if row.kind in HAS_LEVEL:
        return [*found, texts.get("level", fields.get("level", LINEARIZABLE))]
    while found and found[-1] is None:
        found.pop()
    return found


def effects_of(effects: Any) -> list[list[Any]]:
    """Operations that are applied together."""
    if not isinstance(effects, list):
        raise Malformed("effects: a list is needed")
    found = []
    for effect in effects:
        if not isinstance(effect, dict) or len(effect) != 1:
            raise Malformed('effects: each is an object like {"put": {"key": "a", "value": "1"}}')
        ((name, fields),) = effect.items()
        row = REQUESTS.get(name)
        if row is None or not row.effect or not isinstance(fields, dict):
            known = [each.name for each in REQUESTS.values() if each.effect]
            hint = did_you_mean(name, known) or f"; there are {', '.join(known)}"
            raise Malformed(f'effects: "{name}" is none{hint}')
        found.append([name, arguments_of(name, fields)])
    return found


def number(text: str) -> int:
    """An integer from 0 on, as it stands in a query."""
    if not (text.isascii() and text.isdigit()) or (value := int(text)) > INTEGER_MAX:
        raise ValueError(text)
    return value


def truth(text: str) -> bool:
    """Yes or no, as it stands in a query; a name alone says yes. KeyError: neither."""
    return _TRUTH[text]


_TYPES: Final[dict[str, tuple[Callable[[str], Any], str]]] = {
    "count": (number, "an integer from 0"),
    "boolean": (truth, "true or false"),
}


def _argument(argument: Argument, fields: Mapping[str, Any], texts: Mapping[str, str]) -> Any:
    name = argument.name
    if name in fields:
        if name in _BYTES:
            return bytes_of(fields, name)
        return effects_of(fields[name]) if name == "effects" else _setting(name, fields[name])
    if name in texts:
        is_number = not argument.type and name in _NUMBERS
        read, needed = _TYPES.get("count" if is_number else argument.type, (str, ""))
        try:
            return read(texts[name])
        except (ValueError, KeyError):
            raise Malformed(f'{name}: {needed} is needed, not "{texts[name]}"') from None
    if not argument.is_optional:
        raise Malformed(f"{name} is missing")
    return None


def _setting(name: str, value: Any) -> Any:
    """Convert the numbers in an object to plain ones: only payloads keep their spelling."""
    try:
        return json.loads(dumps(value)) if isinstance(value, dict) else value
    except ValueError:
        raise Malformed(f"{name} has an integer that does not fit in 64 bits") from None
