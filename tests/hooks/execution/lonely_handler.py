"""A module with one handler."""

from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook


@hook()
def lonely(context: HookContext) -> None: ...
