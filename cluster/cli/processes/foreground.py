"""Run a command as if the user had started it directly, but never without this process.

The command runs in this process's group, so the terminal and job control treat it as usual. It gets
the signals that are sent to this process alone, and this process ends in the same way as it.

A helper process (kept_command.py) starts the command, and kills it if this process dies. Callers
wrap their work in `dying_from_signals`, run the command with `running`, and raise what `exit`
returns.
"""

import os
import resource
import signal
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Annotated

import trio
import typer

from cluster.cli.console.output import Output
from cluster.cli.framework.session import unwrap_error
from cluster.cli.processes.kept_command import KeptCommand
from tremula.runtime.processes.keeper_main import FORWARDED

CommandLine = Annotated[list[str], typer.Argument(help="The command and its arguments, after --.")]


class Signalled(typer.Exit):
    """Makes `dying_from_signals` end this process with a signal."""

    def __init__(self, number: int) -> None:
        super().__init__(128 + number)
        self.number = number


@contextmanager
def dying_from_signals() -> Iterator[None]:
    """If the block raises KeyboardInterrupt or `Signalled`, kill this process with that signal.

    An exit status is not enough: a shell takes even 130 to mean that Ctrl-C was handled, and
    continues its script.
    """
    try:
        yield
    except BaseException as error:
        cause = unwrap_error(error)
        if isinstance(cause, KeyboardInterrupt | Signalled):
            number = cause.number if isinstance(cause, Signalled) else signal.SIGINT
            # Write no core dump, which would replace that of the command.
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
        raise  # PID 1 survives its own signal.


class ForegroundCommand(KeptCommand):
    """A command with the standard streams and the terminal of this process."""

    def __init__(self, arguments: Sequence[str], variables: Mapping[str, str]) -> None:
        super().__init__(arguments, variables, is_foreground=True)
        self._received: set[int] = set()

    @asynccontextmanager
    async def running(self, out: Output) -> AsyncIterator[None]:
        """Start the command. After the block, wait for all of its processes, or kill them."""
        with trio.open_signal_receiver(*FORWARDED) as signals:
            self.process = await self._open()
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._forward_all, signals)
                    yield
                    await self.finish()
                    nursery.cancel_scope.cancel()
            finally:
                await self.kill()
        if self.has_survivors:
            out.note("some processes that the command started could not be killed", style="yellow")

    async def exit(self) -> typer.Exit:
        """Return how this process should end. As in a shell, signal N becomes status 128 + N."""
        status = await self.wait()
        if -status in (*self._received, signal.SIGINT):
            return Signalled(-status)
        return typer.Exit(status if status >= 0 else 128 - status)

    async def _forward_all(self, signals: AsyncIterator[int]) -> None:
        async for number in signals:
            self._received.add(number)
            self.forward(number)
