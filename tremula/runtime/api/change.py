"""The argument of a hook on keys.

A hook on keys (`@hook(keys=PREFIX)`) first gets every existing key with its prefix, which is called
a pass, and then each change. `Change` notes whether the function reads `old`, because only such a
function depends on previous values. The attempt reports that to the cluster through `read_flags`.
"""

from collections.abc import Iterable
from dataclasses import dataclass, fields
from typing import Any

from tremula.events.key_changes import READ_OLD, READ_UNKNOWN, Reason


class _ReadTracking:
    """Keeps the record of a read out of the fields, `vars` and copies of a `Change`."""

    __slots__ = ("_is_old_read",)

    def __getstate__(self) -> object:
        return vars(self)


@dataclass(frozen=True, repr=False)
class Change[T](_ReadTracking):
    """What a hook with `keys` gets for one key, with its values decoded as `T`."""

    key: str  # the whole key, with its prefix
    new: T | None  # the value, or None if the key was deleted or has expired
    old: T | None = None  # the value that the hook handled last, or None if the key is new to it
    revision: int = 0  # grows with each change of the key
    reason: Reason = "written"  # "existing" in a pass, or "written", "deleted" or "expired"
    is_old_unknown: bool = False  # `old` is None because it was erased, not captured or invalid

    def __repr__(self) -> str:
        """Logging a change does not count as a read of `old`."""
        shown = ", ".join(f"{each.name}={vars(self)[each.name]!r}" for each in fields(self))
        return f"{type(self).__qualname__}({shown})"


class _OldField:
    """The descriptor that records reads of `Change.old`."""

    def __get__[T](self, change: Change[T] | None, owner: type | None = None) -> object:
        if change is None:
            return None  # the field's default
        object.__setattr__(change, "_is_old_read", True)
        return change.__dict__["old"]

    def __set__[T](self, change: Change[T], value: object) -> None:
        change.__dict__["old"] = value


Change.old = _OldField()  # type: ignore[misc]  # declared in the class, it would hide the type


def read_flags(changes: Iterable[Change[Any]]) -> int:
    """Return what a function has read of its changes, as `Succeeded.key_flags`. Hot path."""
    flags = 0
    for change in changes:
        if hasattr(change, "_is_old_read"):
            flags |= READ_OLD | (READ_UNKNOWN if change.is_old_unknown else 0)
    return flags
