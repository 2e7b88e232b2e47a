"""Topics for synthetic events that are used to test a handler."""

from typing import Final

from tremula.events.event import SYSTEM_TOPICS
from tremula.events.topics import Pattern, is_reserved

_WORD: Final = "test"


def sample_topic(pattern: Pattern) -> str:
    """Return a topic that matches `pattern`. For system topics, pick one that exists."""
    if is_reserved(pattern.text):
        return next(filter(pattern.matches, SYSTEM_TOPICS.values()), pattern.text)
    return ".".join(_WORD if each in ("*", ">") else each for each in pattern.text.split("."))
