"""Read results and events for printing. Python's parser would round their numbers."""

import json

from tremula.client.api.jobs import TrioJobHandle
from tremula.events import publisher
from tremula.events.event import Event
from tremula.values import exact_json


class ExactJobHandle(TrioJobHandle):
    """A handle whose results keep the notation in which they were stored."""

    def _value(self, result: object) -> object:
        if not isinstance(result, str):
            return result
        try:
            return exact_json.loads(result)
        except ValueError:  # it repeats a name
            return json.loads(result)


def exact_content(event: Event) -> object:
    """Return an event's content, or its bytes if they cannot be decoded without a change."""
    data = event.value if event.is_system else event.payload
    try:
        content = publisher.content(event)
        if data is None or isinstance(content, str | bytes | None):
            return content
        return exact_json.loads(data.decode("utf-8-sig"))
    except ValueError:
        return data
