"""The argument of a hook on keys."""

from dataclasses import dataclass
from typing import Generic, TypeVar

from tremula.events.key_changes import Reason

T = TypeVar("T")


@dataclass(frozen=True)  # with slots, `Change[T](...)` fails before Python 3.13
class Change(Generic[T]):
    """What a hook with `keys` gets for one key, with its values decoded as `T`."""

    key: str  # the whole key, with its prefix
    new: T | None  # the value, or None if the key was deleted or has expired
    old: T | None = None  # the value that the hook handled last, or None if the key is new to it
    revision: int = 0  # grows with each change of the key
    reason: Reason = "written"  # "existing" in a pass, or "written", "deleted" or "expired"
