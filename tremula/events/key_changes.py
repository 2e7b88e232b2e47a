"""The event that tells one hook on keys about a key: its new value and the previous one."""

from typing import Final, Literal, NamedTuple

from tremula.events.event import GROUP_KEY_CHANGED, SYSTEM_TOPICS

KEY_CHANGED: Final = SYSTEM_TOPICS[GROUP_KEY_CHANGED]
Reason = Literal["existing", "written", "deleted", "expired"]


class KeyChange(NamedTuple):
    """The data of a KEY_CHANGED event, in the stored order."""

    group: str
    revision: int  # of the write, delete or expiry
    reason: Reason
    value: bytes | None  # None if the key is gone, or if the log may not have its value
    old_revision: int  # of `old_value`; 0 if the key is new to the hook
    old_value: bytes | None
    failures: int  # how often in a row the hook has failed for this key

    @classmethod
    def of(cls, data: tuple[object, ...]) -> "KeyChange":
        """Read an event's data, without the fields of newer releases."""
        return cls._make(data[: len(cls._fields)])

    @property
    def is_removal(self) -> bool:
        """Whether the key no longer exists."""
        return self.reason in ("deleted", "expired")

    def without_values(self) -> "KeyChange":
        """Return the change as the log keeps it after an erasure, or under a capture rule."""
        return self._replace(value=None, old_value=None)
