"""The event that tells one hook on keys about a key: its new value and the previous one."""

from typing import Final, Literal, NamedTuple

from tremula.events.event import GROUP_KEY_CHANGED, GROUP_RESET, SYSTEM_TOPICS

KEY_CHANGED: Final = SYSTEM_TOPICS[GROUP_KEY_CHANGED]
RESET: Final = SYSTEM_TOPICS[GROUP_RESET]
Reason = Literal["existing", "written", "deleted", "expired"]
NO_RESET_WARNING: Final = (
    "the hook reads `old` but has no on_reset, so a resync adds every key to its results again:"
    " deploy it with on_reset, and resync it after that"
)
RESYNCED_WITHOUT_RESET: Final = "a resync without on_reset keeps the earlier results"
"""The one reason for a report that is only a warning: a repeated key may be harmless."""

# The flags of a successful attempt:
READ_OLD: Final = 1  # it has read `change.old`
READ_UNKNOWN: Final = 2  # although that was unknown
CONTINUES: Final = 4  # `on_reset` has asked for another transaction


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
    def of(cls, data: tuple[object, ...]) -> KeyChange:
        """Read an event's data, without the fields of newer releases."""
        return cls._make(data[: len(cls._fields)])

    @property
    def is_removal(self) -> bool:
        """Whether the key no longer exists."""
        return self.reason in ("deleted", "expired")

    @property
    def is_old_unknown(self) -> bool:
        """Whether the hook has handled a previous value, but the log does not have it."""
        return self.old_value is None and self.old_revision > 0

    def is_current(self, stored_revision: int) -> bool:
        """Return whether the key is unchanged since. The revision of an absent key is 0."""
        return stored_revision == (0 if self.is_removal else self.revision)

    def without_old(self) -> KeyChange:
        """Return the change for a hook to which the key is new."""
        return self._replace(old_revision=0, old_value=None)

    def without_values(self) -> KeyChange:
        """Return the change as the log keeps it after an erasure, or under a capture rule."""
        return self._replace(value=None, old_value=None)
