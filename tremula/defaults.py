"""The project setting `defaults`, which selects the recommended value of several options.

No other code looks at its version. Each option is also an environment variable, which wins. A node
passes the keys of `[hooks]` to its processes as those variables.
"""

import os
from collections.abc import Mapping
from typing import Final, NamedTuple

VERSIONS: Final = ("0.9",)
_VARIABLES: Final = {
    "defaults": "TREMULA_DEFAULTS",
    "runtime": "TREMULA_RUNTIME",
    "loop": "TREMULA_LOOP",
    "isolation": "TREMULA_ISOLATION",
    "preload": "TREMULA_PRELOAD",
    "strict": "TREMULA_STRICT",
    "retry_after_cleanup": "TREMULA_RETRY_AFTER_CLEANUP",
    "async_concurrency": "TREMULA_ASYNC_CONCURRENCY",
    "local_reads": "TREMULA_LOCAL_READS",
    "keep_runs": "TREMULA_KEEP_RUNS",
    "keep_jobs": "TREMULA_KEEP_JOBS",
}


class Option(NamedTuple):
    """An option that `defaults` selects."""

    plain: str  # describes the value without `defaults`
    recommended: str
    meaning: str


OPTIONS: Final = {
    "runtime": Option("guessed", "declared", "How loops, processes and forks are chosen."),
    "strict": Option("false", "0.9", "Which hazards are errors."),
    "retry_after_cleanup": Option(
        "true", "false", "Whether a run may continue after it has cleaned up for an exception."
    ),
    "async_concurrency": Option(
        "as if sync", "100", "The limit on concurrent async jobs and runs of a queue."
    ),
    "local_reads": Option("false", "true", "Whether a hook's store reads the node's own state."),
    "keep_runs": Option("1h or 1d", "30d", "How long a finished run and its id are kept."),
    "keep_jobs": Option("1h", "1d", "How long a finished job is kept."),
}


def variable_of(name: str) -> str:
    """Return the environment variable of a project setting."""
    return _VARIABLES[name]


def look_up(name: str, environment: Mapping[str, str] = os.environ) -> str | None:
    """Return a setting's explicit value, or the one that `defaults` selects, or None.

    Raises ValueError for an unknown version, which would otherwise silently select nothing.
    """
    if explicit := environment.get(variable_of(name)):
        return explicit
    version = environment.get(variable_of("defaults"))
    if not version or name not in OPTIONS:
        return None
    if version not in VERSIONS:
        raise ValueError(f'{variable_of("defaults")}: expected "{VERSIONS[-1]}", got "{version}"')
    return OPTIONS[name].recommended
