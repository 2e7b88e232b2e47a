"""The code that a worker runs, and how its processes load it."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from tremula.client.connection.environment import ConnectionSettings
from tremula.runtime.loading.program import Handler


class WorkerProgram(NamedTuple):
    """The code of a worker."""

    command: Sequence[str]  # starts a process that calls `take_role` with this program
    load: Callable[[], Sequence[Handler]]  # imports the code; the supervisor never calls it
    connection_of: Callable[[Any], ConnectionSettings]  # by queue, or None for the hooks
    identity: Sequence[object]  # the arguments that select its functions, and outlast a deploy
    modules: Sequence[str]  # whose packages are the user's code, even if they are installed


class CodeDetails(NamedTuple):
    """The report to the supervisor from the process that has imported the code."""

    has_starters: bool  # a workflow has `on`
    variables: Mapping[str, str]  # the project's settings, which its modules may have set
