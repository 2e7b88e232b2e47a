"""List the imported modules, and recognize the user's files."""

import sys
import sysconfig
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any, Final, TypeGuard

OWN_PACKAGES: Final = ("cluster", "hooks", "pubsub", "simulation", "tremula")
_NOT_USER_FOLDERS: Final = (
    Path(sysconfig.get_path("stdlib")),
    *(Path(__file__).parents[3] / name for name in OWN_PACKAGES),
)
MODULE_VARS: Final = vars(ModuleType)["__dict__"].__get__  # bypasses what a subclass overrides


def imported_modules() -> list[str]:
    return [name for name in list(sys.modules) if type(name) is str]


def namespace_of(module: str) -> dict[str, Any]:
    """Return the globals of an imported module, without loading a lazy one."""
    # A user's `hooks.py` has another key, because our package has its name (`tremula.shadowing`).
    found = sys.modules.get(f"tremula_user_modules.{module}", sys.modules.get(module))
    # sys.modules can hold anything, and cffi's libraries make isinstance take them for modules.
    return MODULE_VARS(found) if issubclass(type(found), ModuleType) else {}


def is_user_file(file: object) -> TypeGuard[str]:
    """Return whether a module's `__file__`, which can be any object, is in the user's code."""
    return type(file) is str and _is_user_path(file)


@cache
def _is_user_path(file: str) -> bool:
    if {"site-packages", "dist-packages"} & set(Path(file).parts):
        return False
    return not any(map(Path(file).is_relative_to, _NOT_USER_FOLDERS))
