"""A project's declarations about how its code runs (docs/reference/workers.md).

Each process reads them from its environment. A node copies them there from `[hooks]`.
"""

import os
from collections.abc import Mapping
from typing import Any, Final, Literal, NamedTuple, get_args

from tremula.values.hazards import STRICT_VARIABLE

Runtime = Literal["declared", "guessed"]
Loop = Literal["asyncio", "trio"]
Isolation = Literal["process", "shared", "none"]

SETTINGS: Final = {
    "runtime": ("TREMULA_RUNTIME", get_args(Runtime)),
    "loop": ("TREMULA_LOOP", get_args(Loop)),
    "isolation": ("TREMULA_ISOLATION", get_args(Isolation)),
    "preload": ("TREMULA_PRELOAD", ("true", "false")),
    "strict": (STRICT_VARIABLE, ("true", "false")),
}
"""The environment variable and the values of each key of `[hooks]`."""

BY_FUNCTION: Final = "declared by the function"
BY_PROJECT: Final = "declared by the project"
BY_DEFAULT: Final = "the default"
GUESSED: Final = "guessed from its code"


class Decision(NamedTuple):
    """The value of a setting for one function, and where it comes from."""

    value: Any
    reason: str
    warning: str | None = None  # says what to declare


def setting(name: str) -> str | None:
    """Return one of SETTINGS, or None if it is not set. Raises ValueError."""
    variable, _ = SETTINGS[name]
    value = os.environ.get(variable) or None
    if problem := validate(name, value):
        raise ValueError(f'{variable}: {problem}, got "{value}"')
    return value


def validate(name: str, value: object) -> str | None:
    """Return why a value is invalid for one of SETTINGS, or None."""
    _, choices = SETTINGS[name]
    if value is None or value in choices:
        return None
    return "expected " + " or ".join(f'"{each}"' for each in choices)


def check_settings() -> None:
    """Raise ValueError for an invalid variable, so that it fails the start and not each attempt."""
    for name in SETTINGS:
        setting(name)


def is_declared() -> bool:
    """Return whether the plain defaults replace all guesses."""
    return setting("runtime") == "declared"


def guesses_preloading() -> bool:
    return not is_declared() and setting("preload") is None


def to_variables(hooks: Mapping[str, object]) -> dict[str, str]:
    """Return the environment variables for the keys of a `[hooks]` table."""
    return {
        variable: str(hooks[name]).lower()
        for name, (variable, _) in SETTINGS.items()
        if name in hooks
    }
