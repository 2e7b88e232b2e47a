"""Requests for receivers that have a form of their own: a JSON document with places in its texts.

    {"text": "{event.topic}: {json.total}", "details": "{data}"}

A place has the names that conditions use (docs/reference/conditions.md), and `{data.value:100}` is
at most so many characters of it. A text that is nothing but one place becomes the value itself;
within others its text is put in. The document was read before anything is put in, so that whatever
users have written stays a text in it.

Deciding code.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, Final

from hooks.conditions.clauses import EVENT_FIELDS
from hooks.conditions.variables import Facts
from hooks.delivery import Delivery
from hooks.registry import Refused
from hooks.webhooks.settings import BODY_BYTES_MAX
from pubsub import cloudevents, exact_json
from pubsub.topics import closest

TEMPLATE_CHARS_MAX: Final = 65_536  # the receivers' own limits on a message are lower
TEMPLATE_DEPTH_MAX: Final = 200  # filling and writing a template recurse twice for each level
_PLACE: Final = re.compile(r"\{([a-z_]+(?:\.[A-Za-z0-9_-]+)*)(?::([0-9]{1,5}))?\}")
_OWN: Final = ("id", "time", "text", "url", "token")
_WHOLE: Final = ("event", "data", "json")


def read(text: str) -> object:
    """A template; raises ValueError with what is wrong."""
    if len(text) > TEMPLATE_CHARS_MAX:
        raise ValueError(f"a template has at most {TEMPLATE_CHARS_MAX} characters, got {len(text)}")
    too_deep = ValueError(f"a template has at most {TEMPLATE_DEPTH_MAX} levels of nesting")
    try:
        template = json.loads(text)
    except RecursionError:
        raise too_deep from None
    if _depth(template) > TEMPLATE_DEPTH_MAX:
        raise too_deep
    for name, _ in _PLACE.findall(text):
        first, _, rest = name.partition(".")
        known = _OWN if not rest else ()
        if first == "event" and rest and rest not in EVENT_FIELDS:
            raise ValueError(_unknown(name, [f"event.{field}" for field in EVENT_FIELDS]))
        if first not in (*known, *_WHOLE):
            raise ValueError(_unknown(name, [*_OWN, *_WHOLE]))
    return template


def fill(template: object, delivery: Delivery, given: Mapping[str, str | None]) -> object:
    """The document for an event; what the event does not have is null, and nothing in a text.
    `given`: its id and its url, and the token of the receiver. Raises Refused as soon as the
    inserted values exceed the largest body."""
    facts = Facts(delivery)
    own = {
        **given,
        "time": cloudevents.timestamp(delivery.event.wall_ms),
        "text": _content(facts.at(("data",))),
    }
    return _Filler(facts, own).filled(template)


class _Filler:
    """Fills the placeholders for one event, and counts how much it inserts."""

    def __init__(self, facts: Facts, own: Mapping[str, object]) -> None:
        self._facts = facts
        self._own = own
        self._values: dict[str, tuple[object, str]] = {}  # by name: the value and its text
        self._inserted_chars = 0

    def filled(self, part: object) -> object:
        """Return a part of the template with its placeholders filled."""
        if isinstance(part, dict):
            return {name: self.filled(value) for name, value in part.items()}
        if isinstance(part, list):
            return [self.filled(value) for value in part]
        if not isinstance(part, str):
            return part
        if whole := _PLACE.fullmatch(part):
            return self._insert(whole)[0]
        return _PLACE.sub(lambda placeholder: self._insert(placeholder)[1], part)

    def _insert(self, placeholder: re.Match[str]) -> tuple[object, str]:
        name, chars_max = placeholder.groups()
        if name not in self._values:
            found = self._own[name] if name in self._own else self._facts.at(tuple(name.split(".")))
            self._values[name] = found, _text(found)
        value, text = self._values[name]
        if chars_max is not None:
            value = text = text[: int(chars_max)]
        self._inserted_chars += len(text)
        if self._inserted_chars > BODY_BYTES_MAX:
            raise Refused(f"the filled template has more than {BODY_BYTES_MAX} bytes")
        return value, text


def _depth(template: object) -> int:
    depth, level = 0, [template]
    while containers := [part for part in level if isinstance(part, dict | list)]:
        depth += 1
        level = [
            v for part in containers for v in (part.values() if isinstance(part, dict) else part)
        ]
    return depth


def _content(data: Any) -> object:
    """What was written or published, where it is a text; else all that the event says."""
    for name in ("value", "payload") if isinstance(data, dict) else ():
        if isinstance(data.get(name), str):
            return data[name]
    return _text(data)


def _text(value: object) -> str:
    if value is None or isinstance(value, str):
        return value or ""
    return exact_json.dumps(value, ensure_ascii=False)


def _unknown(name: str, names: list[str]) -> str:
    meant = closest(name, names)
    return f"there is no {{{name}}}" + (f": {{{meant}}}?" if meant else f": {', '.join(names)}")
