"""Import the code of `cluster` once, and fork a process that runs it for each client.

The arguments are the descriptor of a listening socket, and "nodes" or "commands".
"""

import atexit
import gc
import json
import os
import resource
import runpy
import select
import signal
import socket
import sys
import threading
from contextlib import suppress
from importlib import import_module
from pkgutil import walk_packages
from typing import Any, Final, NoReturn

import cluster.cli
from tests.harness.fork_server.client import NUMBER_BYTES

REQUEST_BYTES_MAX: Final = 1 << 20


class QuickExit:
    """An exit function that skips the teardown of modules, which costs more than most commands."""

    def __init__(self) -> None:
        self.code: object = None

    def __call__(self) -> None:
        if isinstance(self.code, int):
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(self.code)


def import_node() -> None:
    """Import only what a node would, so that its memory is that of a real one."""
    for module in ("app", "nodes.commands", "daemon"):
        import_module(f"cluster.cli.{module}")
    import_module("tremula.requests.features").load_plugins("node_plugin")
    for row in import_module("tremula.requests").REQUESTS.values():
        if row.function:
            import_module(row.function.partition(":")[0])


def import_commands() -> None:
    for module in walk_packages(cluster.cli.__path__, "cluster.cli."):
        if not module.name.endswith("__main__"):
            import_module(module.name)
    import_module("cluster.gateway.server")


def serve(listener: socket.socket) -> socket.socket:
    """Fork for each connection, and return it in the child."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the children
    with listener:
        while True:
            connection, _ = listener.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return connection
            connection.close()


def report_exit(connection: socket.socket, pid: int) -> NoReturn:
    """Send a child's exit code to the client. Kill the child if the client exits first."""
    has_exited = threading.Event()

    def kill_on_hangup() -> None:
        events = select.poll()
        events.register(connection, select.POLLHUP)
        events.poll()
        if not has_exited.is_set():
            os.kill(pid, signal.SIGKILL)

    threading.Thread(target=kill_on_hangup).start()
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    has_exited.set()
    with suppress(ConnectionError):
        connection.send(code.to_bytes(NUMBER_BYTES, signed=True))
    os._exit(0)


def prepare_process(connection: socket.socket) -> None:
    """Make this process look like a child of the client, and send its pid."""
    data, streams, _, _ = socket.recv_fds(connection, REQUEST_BYTES_MAX, 3)
    request = json.loads(data)
    os.setsid()
    os.umask(request["umask"])
    os.chdir(request["cwd"])
    resource.setrlimit(resource.RLIMIT_NOFILE, request["files_max"])
    os.environ.clear()
    os.environ.update(request["environment"])
    for target, stream in enumerate(streams):
        os.dup2(stream, target)
        os.close(stream)
    # The old objects remember whether the server's streams were terminals, and were seekable.
    sys.stdin = sys.__stdin__ = reopen(sys.stdin)
    sys.stdout = sys.__stdout__ = reopen(sys.stdout)
    sys.stderr = sys.__stderr__ = reopen(sys.stderr)
    sys.argv[1:] = request["arguments"]
    sys.orig_argv[1:] = ["-m", "cluster.cli", *sys.argv[1:]]  # with which a node starts again
    connection.send(os.getpid().to_bytes(NUMBER_BYTES))


def reopen(stream: Any) -> Any:
    buffering = 1 if stream.line_buffering or stream.write_through else -1
    return open(
        stream.fileno(), stream.mode, buffering, stream.encoding, stream.errors, "\n", closefd=False
    )


def main() -> None:
    descriptor, kind = sys.argv[1:]
    gc.disable()  # as the command line does for its imports
    quick_exit = QuickExit()
    if kind == "nodes":
        import_node()
    else:
        atexit.register(quick_exit)  # before all others, so that it is called last
        import_commands()
    gc.freeze()  # so that collections in the children do not copy these pages
    with serve(socket.socket(fileno=int(descriptor))) as connection:
        if pid := os.fork():  # only a parent can learn the exit code
            report_exit(connection, pid)
        prepare_process(connection)
    try:
        runpy.run_module("cluster.cli", run_name="__main__", alter_sys=True)
    except SystemExit as error:
        quick_exit.code = error.code
        raise


if __name__ == "__main__":
    main()
