"""Send commands and requests to a real cluster without racing a deadline."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from subprocess import CompletedProcess
from unittest.mock import patch

import trio

from tests.harness.cli_node import run
from tests.harness.processes import RealCluster
from tremula.client.connection.call import ClientCall, NextStep, after_error
from tremula.errors import DefiniteError, TremulaError


async def run_cli(
    cluster: RealCluster, *arguments: str, via: Iterable[str] = ()
) -> CompletedProcess[str]:
    """Like `cluster.cli`, but in this process, so only one command can run at a time."""
    command = partial(run, *arguments, environment=cluster.cli_environment(via))
    result = await trio.to_thread.run_sync(command)
    return CompletedProcess(arguments, result.code, result.out, result.err)


@contextmanager
def first_refusal(request: str) -> Iterator[None]:
    """Make the clients of this process raise the first refusal of a request.

    Otherwise they retry until the deadline, and raise Timeout if an attempt is then in flight.
    """

    def decide(call: ClientCall, error: TremulaError) -> tuple[NextStep, TremulaError]:
        if call.name == request and isinstance(error, DefiniteError):
            return NextStep.FINISH, error
        return after_error(call, error)

    with patch("tremula.client.connection.dispatcher.after_error", decide):
        yield
