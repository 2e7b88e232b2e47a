"""The arguments of requests: checked once against their row, before anything is started."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any, Final

from cluster.errors import LimitExceeded, Malformed
from cluster.protocol import LINEARIZABLE, LOCAL, REQUEST_DEPTH_MAX, REQUEST_TEXT_MAX
from cluster.requests import Argument
from pubsub.topics import did_you_mean, validate_pattern

_TEXTS: Final = ("pattern", "key", "actor")
_IDENTIFIERS: Final = ("correlation_id", "causation_id")
_COUNTS: Final = ("from_revision", "to_revision", "from_ms", "to_ms")
FILTER_FIELDS: Final = (*_TEXTS, *_IDENTIFIERS, *_COUNTS)


SCALARS: Final = frozenset((str, bytes, int, float, bool, type(None)))
_KEYS: Final = frozenset((str, bytes))


def check_structure(args: list[Any]) -> None:
    """Refuse nesting that could exhaust the stack, and map keys that the log cannot decode."""
    level = args
    for _ in range(REQUEST_DEPTH_MAX):
        types = set(map(type, level))
        if types <= SCALARS:
            return
        if not types - SCALARS <= {list, dict}:
            raise Malformed("msgpack extension types are not supported")
        maps = [each for each in level if type(each) is dict] if dict in types else []
        if not _KEYS.issuperset(map(type, chain.from_iterable(maps))):
            raise Malformed("the keys of a map must be strings")
        lists = [each for each in level if type(each) is list]
        level = list(chain(*lists, *map(dict.values, maps)))
    raise LimitExceeded("nesting_depth", REQUEST_DEPTH_MAX + 1, REQUEST_DEPTH_MAX)


def checked(arguments: Sequence[Argument], given: list[Any]) -> list[Any]:
    """What was given, padded with None; an optional argument may be nil or missing."""
    if len(given) > len(arguments) + 1:  # One more: the consistency level.
        raise Malformed(f"at most {len(arguments) + 1} arguments")
    found: list[Any] = (given + [None] * len(arguments))[: len(arguments)]
    for position, (argument, item) in enumerate(zip(arguments, found, strict=True)):
        if item is None and argument.is_optional:
            continue
        check = _CHECKS[argument.type]
        if check is not anything and type(item) is str and len(item) > REQUEST_TEXT_MAX:
            raise LimitExceeded("argument_characters", len(item), REQUEST_TEXT_MAX)
        if not check(item):
            raise Malformed(f"argument {position} must be {check.__name__}")
    return found


def is_linearizable(args: list[Any], position: int) -> bool:
    """The consistency level stands last among the arguments, and may be left out."""
    level = args[position] if len(args) > position else None
    if level is None or level == LINEARIZABLE:
        return True
    if level == LOCAL:
        return False
    raise Malformed(f'a consistency level is "{LINEARIZABLE}" or "{LOCAL}"')


def text(item: Any) -> bool:
    return isinstance(item, str)


def count(item: Any) -> bool:
    return type(item) is int and 0 <= item < 2**63


def boolean(item: Any) -> bool:
    return isinstance(item, bool)


def boolean_or_text(item: Any) -> bool:
    return isinstance(item, bool | str)


def anything(item: Any) -> bool:
    return True


def identifier(item: Any) -> bool:
    """A correlation or causation id: a text, or the revision of an event."""
    return isinstance(item, str) or count(item)


def names(item: Any) -> bool:
    return isinstance(item, list) and all(map(text, item))


def options(item: Any) -> bool:
    """A map with texts as its keys."""
    return isinstance(item, dict) and all(isinstance(name, str) for name in item)


def pattern(item: Any) -> bool:
    """A pattern of topics; says itself what is wrong with a text that is none."""
    if isinstance(item, str) and (problem := validate_pattern(item)):
        raise Malformed(problem)
    return isinstance(item, str)


def filter_(item: Any) -> bool:
    """A map of the fields of a filter; says itself what is wrong with one."""
    if not isinstance(item, dict):
        return False
    for name, value in item.items():
        if name not in FILTER_FIELDS:
            hint = did_you_mean(str(name), FILTER_FIELDS)
            raise Malformed(f'a filter has no field "{name}"{hint}')
        check = text if name in _TEXTS else identifier if name in _IDENTIFIERS else count
        if value is not None and not check(value):
            raise Malformed(f"{name} must be {check.__name__}")
    return item.get("pattern") is None or pattern(item["pattern"])


_CHECKS: Final[dict[str, Callable[[Any], bool]]] = {
    check.__name__.removesuffix("_"): check
    for check in (
        text,
        count,
        boolean,
        boolean_or_text,
        anything,
        identifier,
        names,
        options,
        pattern,
        filter_,
    )
}
