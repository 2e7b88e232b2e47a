"""The arguments of a request by the names that its row declares. On the wire they are a list."""

from __future__ import annotations

from functools import cache
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from tremula.requests import REQUESTS


class Args(tuple[Any, ...]):
    """Arguments that are not validated yet, such as `args.key` and `args.lease` of a `put`.

    An omitted argument is None if it is optional, and otherwise raises IndexError.
    """

    __slots__ = ()

    @property
    def subject(self) -> Any:
        """The first argument or None, for a rule of several requests that name it differently."""
        return self[0] if self else None

    def get(self, name: str) -> Any:
        """Return an argument, or None if this request has no such argument or omits it."""
        try:
            return getattr(self, name, None)
        except IndexError:
            return None

    if TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any: ...


def named(request: str, values: list[Any]) -> Args:
    """Give names to the arguments of a request. Hot path."""
    return _class_of(request)(values)


@cache
def _class_of(request: str) -> type[Args]:
    properties = {
        argument.name: _optional(at) if argument.is_optional else property(itemgetter(at))
        for at, argument in enumerate(REQUESTS[request].arguments)
    }
    return type("Args", (Args,), {"__slots__": (), **properties})


def _optional(position: int) -> property:
    return property(lambda args: args[position] if len(args) > position else None)
