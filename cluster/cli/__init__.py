"""The command line: `cluster`, also installed as `tremula`, a name that no other package uses."""

import gc
import os
import signal
import sys


def main() -> None:
    """Run the command line. This is the entry point of both scripts."""
    handle_sigterm_as_init()
    for name in ("stdout", "stderr"):
        # The stream is closed. Discard our own output; a child process still finds it closed.
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w"))  # noqa: SIM115 - until the exit
    if not sys.stdout.isatty():  # files and pipes get UTF-8 in any locale
        sys.stdout.reconfigure(encoding="utf-8")  # type: ignore[union-attr]
    if sys.argv[1:] == ["--version"]:  # importing the rest takes ten times as long
        from cluster.cli.version import version_line

        print(version_line())
        return
    # Imported objects live until exit, and collecting them would cost 10% of a short command.
    gc.disable()
    from cluster.cli.app import app

    app()


def handle_sigterm_as_init() -> None:
    """Make SIGTERM stop this process when it is PID 1 of a container.

    The kernel drops signals for which PID 1 has no handler. A running node installs its own.
    """
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, frame: os._exit(128 + number))
