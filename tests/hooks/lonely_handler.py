"""A module with one handler."""

from tremula.handlers.context import HookContext
from tremula.handlers.decorators import hook


@hook()
def lonely(context: HookContext) -> None: ...
