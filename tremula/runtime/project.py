"""A project's declarations about how its code runs (docs/reference/workers.md).

Each process reads them from its environment. A node copies them there from `[hooks]`.
"""

import os
from collections.abc import Collection, Mapping
from typing import Any, Final, Literal, NamedTuple, get_args

from tremula import defaults
from tremula.jobs.retention import parse_keep
from tremula.limits.events import ASYNC_CONCURRENCY_MAX
from tremula.values import hazards

Runtime = Literal["declared", "guessed"]
Loop = Literal["asyncio", "trio"]
Isolation = Literal["process", "shared", "none"]

SETTINGS: Final[Mapping[str, Collection[str]]] = {
    "defaults": defaults.VERSIONS,
    "runtime": get_args(Runtime),
    "loop": get_args(Loop),
    "isolation": get_args(Isolation),
    "preload": ("true", "false"),
    "strict": ("true", "false", *hazards.STRICT_VERSIONS),
    "retry_after_cleanup": ("true", "false"),
    "async_concurrency": frozenset(map(str, range(1, ASYNC_CONCURRENCY_MAX + 1))),
    "local_reads": ("true", "false"),
    "keep_runs": (),
    "keep_jobs": (),
}
"""The values of each of these keys of `[hooks]`. Those without any are durations."""

BY_FUNCTION: Final = "declared by the function"
BY_PROJECT: Final = "declared by the project"
BY_DEFAULT: Final = "the default"
GUESSED: Final = "guessed from its code"


class Decision(NamedTuple):
    """The value of a setting for one function, and where it comes from."""

    value: Any
    reason: str
    warning: str | None = None  # says what to declare


def setting(name: str, environment: Mapping[str, str] = os.environ) -> str | None:
    """Return one of SETTINGS, or None if neither it nor `defaults` is set. Raises ValueError."""
    value = defaults.look_up(name, environment)
    if problem := validate(name, value):
        raise ValueError(f'{defaults.variable_of(name)}: {problem}, got "{value}"')
    return value


def validate(name: str, value: object) -> str | None:
    """Return why a value is invalid for one of SETTINGS, or None."""
    choices = SETTINGS[name]
    if value is None or value in choices:
        return None
    if not choices:
        try:
            parse_keep(str(value))
        except ValueError:
            return 'expected a duration such as "30d", of at most 366 days'
        return None
    if name == "async_concurrency":
        return f"expected a number from 1 to {ASYNC_CONCURRENCY_MAX}"
    return "expected " + " or ".join(f'"{each}"' for each in choices)


def check_settings() -> None:
    """Raise ValueError for an invalid variable, so that it fails the start and not each attempt."""
    for name in SETTINGS:
        setting(name)


def is_declared() -> bool:
    """Return whether the plain defaults replace all guesses."""
    return setting("runtime") == "declared"


def has_local_reads(environment: Mapping[str, str] = os.environ) -> bool:
    return setting("local_reads", environment) == "true"


def guesses_preloading() -> bool:
    return not is_declared() and setting("preload") is None


def current_variables() -> dict[str, str]:
    """Return this process's variables for SETTINGS, which the user's modules may have set."""
    names = map(defaults.variable_of, SETTINGS)
    return {name: os.environ[name] for name in names if name in os.environ}


def to_variables(hooks: Mapping[str, object]) -> dict[str, str]:
    """Return the environment variables for the keys of a `[hooks]` table."""
    return {
        defaults.variable_of(name): str(hooks[name]).lower() for name in SETTINGS if name in hooks
    }
