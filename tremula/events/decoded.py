"""The event that users get, which can decode its own data."""

from typing import Any

from tremula.events import event as events


class Event(events.Event):
    """A committed event."""

    __slots__ = ()

    def fields(self) -> dict[str, Any]:
        """Return the payload as named values, as handlers see it (docs/reference/events.md)."""
        from tremula.events import publisher  # most programs never need the catalogue

        return publisher.payload(self)

    def content(self) -> Any:
        """Return the published or written data, decoded as by `HookContext.content`."""
        from tremula.events import publisher

        return publisher.content(self)
