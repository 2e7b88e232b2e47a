"""Validate the arguments of a request against its row, before anything is started."""

from itertools import chain
from typing import Any, Final

from cluster.core.api.validation import Validator
from tremula.errors import LimitExceeded, Malformed
from tremula.protocol import LINEARIZABLE, LOCAL, REQUEST_DEPTH_MAX, REQUEST_TEXT_MAX
from tremula.requests import REQUESTS, Argument, Kind

_VALIDATORS: Final = {
    id(row.arguments): tuple(map(Validator, row.arguments))
    for row in REQUESTS.values()
    if row.kind
    not in (Kind.MUTATION, Kind.INTERNAL)  # apply validates these: it cannot trust the log
}
"""By the identity of a row's arguments, because hashing their types is slow."""
SCALARS: Final = frozenset((str, bytes, int, float, bool, type(None)))
_KEYS: Final = frozenset((str, bytes))


def check_structure(args: list[Any]) -> None:
    """Refuse nesting that could exhaust the stack, and map keys that the log cannot decode."""
    level = args
    for _ in range(REQUEST_DEPTH_MAX):
        types = set(map(type, level))
        if types <= SCALARS:
            return
        if types == {list}:  # such as the items of a batch
            level = list(chain.from_iterable(level))
            continue
        if not types - SCALARS <= {list, dict}:
            raise Malformed("msgpack extension types are not supported")
        maps = [each for each in level if type(each) is dict] if dict in types else []
        if not _KEYS.issuperset(map(type, chain.from_iterable(maps))):
            raise Malformed("the keys of a map must be strings")
        lists = [each for each in level if type(each) is list]
        level = list(chain(*lists, *map(dict.values, maps)))
    raise LimitExceeded("nesting_depth", REQUEST_DEPTH_MAX + 1, REQUEST_DEPTH_MAX)


def checked(arguments: tuple[Argument, ...], given: list[Any]) -> list[Any]:
    """Validate the values for a row's arguments, and return them padded with None."""
    if len(given) > len(arguments) + 1:  # One more: the consistency level.
        raise Malformed(f"expected at most {len(arguments) + 1} arguments, got {len(given)}")
    values: list[Any] = (given + [None] * len(arguments))[: len(arguments)]
    for validator, value in zip(_VALIDATORS[id(arguments)], values, strict=True):
        if (value is None and validator.is_optional) or validator.outline is Any:
            continue
        if type(value) is str and len(value) > REQUEST_TEXT_MAX:
            raise LimitExceeded("argument_characters", len(value), REQUEST_TEXT_MAX)
        validator.check(value)
    return values


def is_linearizable(args: list[Any], position: int) -> bool:
    """Read the consistency level, which is the last argument and may be omitted."""
    level = args[position] if len(args) > position else None
    if level is None or level == LINEARIZABLE:
        return True
    if level == LOCAL:
        return False
    raise Malformed(f'the consistency level must be "{LINEARIZABLE}" or "{LOCAL}"')
