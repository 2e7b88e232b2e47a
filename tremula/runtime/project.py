"""A project's declarations about how its code runs (docs/reference/workers.md).

Each process reads them from its environment. A node copies them there from `[hooks]`.
"""

import os
import sys
from collections.abc import Collection, Mapping
from typing import Any, Final, Literal, NamedTuple, get_args

from tremula.jobs.retention import ProjectKeep, parse_keep
from tremula.limits.events import ASYNC_CONCURRENCY_MAX

Loop = Literal["asyncio", "trio"]
Isolation = Literal["process", "shared", "none"]

_BOOLEANS: Final = ("true", "false")
_CONCURRENCIES: Final = frozenset(map(str, range(1, ASYNC_CONCURRENCY_MAX + 1)))


class Setting(NamedTuple):
    """A key of `[hooks]` that is also an environment variable."""

    variable: str
    choices: Collection[str]  # none for a duration
    default: str | None = None  # without one, the code that reads it decides


SETTINGS: Final = {
    "loop": Setting("TREMULA_LOOP", get_args(Loop)),
    "isolation": Setting("TREMULA_ISOLATION", get_args(Isolation)),
    "preload": Setting("TREMULA_PRELOAD", _BOOLEANS),
    "strict": Setting("TREMULA_STRICT", (*_BOOLEANS, "0.9")),
    "retry_after_cleanup": Setting("TREMULA_RETRY_AFTER_CLEANUP", _BOOLEANS, "false"),
    "async_concurrency": Setting("TREMULA_ASYNC_CONCURRENCY", _CONCURRENCIES, "100"),
    "local_reads": Setting("TREMULA_LOCAL_READS", _BOOLEANS, "true"),
    "keep_runs": Setting("TREMULA_KEEP_RUNS", (), "30d"),
    "keep_jobs": Setting("TREMULA_KEEP_JOBS", (), "1d"),
    # These select nothing. Any other value would ask for a behaviour that does not exist.
    "defaults": Setting("TREMULA_DEFAULTS", ("0.9",)),
    "runtime": Setting("TREMULA_RUNTIME", ("declared",)),
}

HAS_DATABASE: Final = "has_database"

BY_FUNCTION: Final = "declared by the function"
BY_PROJECT: Final = "declared by the project"
BY_DEFAULT: Final = "the default"


class Decision(NamedTuple):
    """The value of a setting for one function, and where it comes from."""

    value: Any
    reason: str
    warning: str | None = None  # says why a declaration is not followed


def setting(name: str, environment: Mapping[str, str] = os.environ) -> str | None:
    """Return one of SETTINGS, or its default. Raises ValueError."""
    variable, _, default = SETTINGS[name]
    value = environment.get(variable) or default
    if problem := validate(name, value):
        raise ValueError(f'{variable}: {problem}, got "{value}"')
    return value


def validate(name: str, value: object) -> str | None:
    """Return why a value is invalid for one of SETTINGS, or None."""
    choices = SETTINGS[name].choices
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


def has_local_reads(environment: Mapping[str, str] = os.environ) -> bool:
    return setting("local_reads", environment) == "true"


def keep(environment: Mapping[str, str]) -> ProjectKeep:
    """Return for how long the finished work of a function without its own `keep` stays."""
    return ProjectKeep(
        runs_ms=parse_keep(setting("keep_runs", environment)),
        jobs_ms=parse_keep(setting("keep_jobs", environment)),
    )


def current_variables() -> dict[str, str]:
    """Return this process's variables for SETTINGS, which the user's modules may have set.

    They include HAS_DATABASE if those modules have set up Django with a database.
    """
    names = (each.variable for each in SETTINGS.values())
    variables = {name: os.environ[name] for name in names if name in os.environ}
    if _has_django_database():
        variables[HAS_DATABASE] = "true"
    return variables


def has_orm_limit(variables: Mapping[str, str]) -> bool:
    """Return whether the lower default for projects with Django's ORM applies."""
    return HAS_DATABASE in variables and not variables.get(SETTINGS["async_concurrency"].variable)


def _has_django_database() -> bool:
    if "django.apps" not in sys.modules or not sys.modules["django.apps"].apps.ready:
        return False
    databases = sys.modules["django.conf"].settings.DATABASES
    engines = {each.get("ENGINE") for each in databases.values()}
    return bool(engines - {None, "django.db.backends.dummy"})


def to_variables(hooks: Mapping[str, object]) -> dict[str, str]:
    """Return the environment variables for the keys of a `[hooks]` table."""
    return {
        each.variable: str(hooks[name]).lower() for name, each in SETTINGS.items() if name in hooks
    }
