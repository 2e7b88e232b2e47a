"""Refuse a workflow function that reads its event loop's clock."""

import sys
from functools import lru_cache
from pathlib import PurePath
from types import FrameType
from typing import Final

from tremula.values import hazards

_OWN_PACKAGES: Final = ("tremula", "simulation")
_SITES: Final = frozenset(("site-packages", "dist-packages"))


def check_reader(caller: FrameType, clock: str, alternative: str) -> None:
    """Let only libraries read the clock, which they need for timers that the journal records.

    `alternative` names the loop's own way to limit a wait.
    """
    module = caller.f_globals.get("__name__", "")
    package = module.partition(".")[0]
    if package in _OWN_PACKAGES:
        return
    if package == _package_of_workflow() or not _is_installed(package, caller.f_code.co_filename):
        hazards.report(
            "loop_clock",
            f"{module}, line {caller.f_lineno}: {clock} differs in each replay, so a workflow"
            f" cannot measure its waits with it: use run.now, or {alternative}",
        )


def _package_of_workflow() -> str:
    """The application may be installed like a library."""
    context = hazards.CURRENT_CONTEXT.get()
    function = None if context is None else context.usage.function
    return getattr(function, "__module__", "").partition(".")[0]


@lru_cache(256)
def _is_installed(package: str, path: str) -> bool:
    return package in sys.stdlib_module_names or not _SITES.isdisjoint(PurePath(path).parts)
