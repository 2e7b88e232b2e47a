"""Templates for receivers with their own format: JSON documents with placeholders in strings.

    {"text": "{event.topic}: {json.total}", "details": "{data}"}

Placeholders use the variables of conditions (docs/reference/conditions.md), and `{data.value:100}`
truncates to 100 characters. A string that is only a placeholder becomes the value itself; otherwise
the value is inserted as text. The template is parsed before it is filled, so user data cannot
change its structure.

Pure code, no I/O.
"""

import json
import re
from collections.abc import Mapping
from typing import Any, Final

from hooks.conditions.clauses import EVENT_FIELDS
from hooks.conditions.variables import Variables
from hooks.configuration.webhook_settings import BODY_BYTES_MAX
from tremula.events import cloudevents
from tremula.events.topics import closest
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.exceptions import Refused
from tremula.values import exact_json
from tremula.values.containers import containers_by_depth

TEMPLATE_CHARS_MAX: Final = 65_536  # the receivers' own limits on a message are lower
TEMPLATE_DEPTH_MAX: Final = 200  # filling and writing a template recurse twice for each level
_PLACEHOLDER: Final = re.compile(r"\{([a-z_]+(?:\.[A-Za-z0-9_-]+)*)(?::([0-9]{1,5}))?\}")
_OWN: Final = ("id", "time", "text", "url", "token")
_WHOLE: Final = ("event", "data", "json")


def read(text: str) -> object:
    """Parse and check a template. Raises ValueError."""
    if len(text) > TEMPLATE_CHARS_MAX:
        raise ValueError(f"a template has at most {TEMPLATE_CHARS_MAX} characters, got {len(text)}")
    too_deep = ValueError(f"a template has at most {TEMPLATE_DEPTH_MAX} levels of nesting")
    try:
        template = json.loads(text)
    except RecursionError:
        raise too_deep from None
    if sum(1 for _ in containers_by_depth(template)) > TEMPLATE_DEPTH_MAX:
        raise too_deep
    for name, _ in _PLACEHOLDER.findall(text):
        first, _, rest = name.partition(".")
        known = _OWN if not rest else ()
        if first == "event" and rest and rest not in EVENT_FIELDS:
            raise ValueError(_unknown(name, [f"event.{field}" for field in EVENT_FIELDS]))
        if first not in (*known, *_WHOLE):
            raise ValueError(_unknown(name, [*_OWN, *_WHOLE]))
    return template


def fill(template: object, delivery: Delivery, given: Mapping[str, str | None]) -> object:
    """Fill a template for an event. A missing value becomes null, or nothing within a string.

    `given` has the event's id and url, and the receiver's token. Raises Refused as soon as the
    inserted values exceed the body limit.
    """
    variables = Variables(delivery)
    own = {
        **given,
        "time": cloudevents.timestamp(delivery.event.wall_ms),
        "text": _content(variables.at(("data",))),
    }
    return _Filler(variables, own).fill(template)


class _Filler:
    """Fills the placeholders for one event, and counts how much it inserts."""

    def __init__(self, variables: Variables, own: Mapping[str, object]) -> None:
        self._variables = variables
        self._own = own
        self._values: dict[str, tuple[object, str]] = {}  # by name: the value and its text
        self._inserted_chars = 0

    def fill(self, part: object) -> object:
        """Return a part of the template with its placeholders filled."""
        if isinstance(part, dict):
            return {name: self.fill(value) for name, value in part.items()}
        if isinstance(part, list):
            return [self.fill(value) for value in part]
        if not isinstance(part, str):
            return part
        if whole := _PLACEHOLDER.fullmatch(part):
            return self._insert(whole)[0]
        return _PLACEHOLDER.sub(lambda placeholder: self._insert(placeholder)[1], part)

    def _insert(self, placeholder: re.Match[str]) -> tuple[object, str]:
        name, chars_max = placeholder.groups()
        if name not in self._values:
            found = (
                self._own[name] if name in self._own else self._variables.at(tuple(name.split(".")))
            )
            self._values[name] = found, _text(found)
        value, text = self._values[name]
        if chars_max is not None:
            value = text = text[: int(chars_max)]
        self._inserted_chars += len(text)
        if self._inserted_chars > BODY_BYTES_MAX:
            raise Refused(f"the filled template has more than {BODY_BYTES_MAX} bytes")
        return value, text


def _content(data: Any) -> object:
    """Return the event's value or payload if it is a string, and otherwise all its data as JSON."""
    for name in ("value", "payload") if isinstance(data, dict) else ():
        if isinstance(data.get(name), str):
            return data[name]
    return _text(data)


def _text(value: object) -> str:
    if value is None or isinstance(value, str):
        return value or ""
    return exact_json.dumps(value, ensure_ascii=False)


def _unknown(name: str, names: list[str]) -> str:
    suggestion = closest(name, names)
    return f"there is no {{{name}}}" + (
        f": {{{suggestion}}}?" if suggestion else f": {', '.join(names)}"
    )
