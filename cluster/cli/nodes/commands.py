"""`cluster node start | verify | recover`: run a node, check its data, or recover a cluster from
it.

Most of this module explains why a node has stopped. An error that the operator can fix becomes a
message, with its place in the configuration file if it has one. Any other error keeps its
traceback.
"""

import errno
import os
from collections.abc import Sequence
from importlib.metadata import distributions

from cluster.cli.backup import restore
from cluster.cli.backup.restore import Config
from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import Output
from cluster.cli.framework.session import UntilEof, run_command, unwrap_error
from cluster.cli.nodes.health import health
from cluster.core.config import NodeConfig, load, located
from cluster.core.config.startup_errors import UnusableResource
from cluster.core.machine.corruption import CorruptState, UnsupportedState
from cluster.core.machine.operations import UnsupportedEntry
from cluster.core.node.installation import conflicts
from cluster.core.node.nonblocking_output import NonBlockingStreams
from cluster.core.raft.log import CorruptLog, ForgottenEntries, StorageFailed
from cluster.core.storage.datadir import IDENTITY, LOCK, DataDirError, WrongDirectory
from cluster.core.storage.scan import scan_stopped
from hooks.configuration.terms import Problem
from hooks.execution.runtime import HooksRefused
from hooks.handlers.host import HostNotStarted
from tremula.net.identity import CertificateError
from tremula.shadowing import pause_garbage_collection

# Errors that are not bugs. Their message says what to do, and a traceback would hide it.
_EXPECTED_ERRORS = (
    CertificateError, CorruptLog, CorruptState, DataDirError, ForgottenEntries,
    HooksRefused, StorageFailed, UnsupportedEntry, UnsupportedState,
)  # fmt: skip
# Errors caused by the environment, such as a port in use or a directory without access.
_ENVIRONMENT_ERRNOS = frozenset(
    (
        errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EACCES, errno.EPERM, errno.ENOENT,
        errno.ENOTDIR, errno.EROFS, errno.ENOSPC, errno.EMFILE, errno.EPIPE,
        errno.EIO, errno.EDQUOT, errno.ENFILE, errno.ENOMEM,
    )
)  # fmt: skip


def _start(config: Config, until_eof: UntilEof = False) -> None:
    """Run a node in the foreground. SIGTERM or Ctrl-C stops it gracefully."""

    def run() -> None:
        with pause_garbage_collection():  # only this command needs the whole node
            from cluster.cli.daemon import run as run_node

        for conflict in conflicts(distributions()):
            raise Failure(str(conflict), code=Exit.USAGE)
        node_config = load(config, os.environ)
        try:
            run_node(node_config, streams, until_eof=until_eof)
        except BaseException as error:
            cause = _cause_of(error)
            if problems := _configuration_problems(cause, node_config):
                refusal = located(config, problems, os.environ)
                if isinstance(cause, UnusableResource) and cause.is_temporary:
                    raise Failure(str(refusal)) from None
                raise refusal from None
            if isinstance(cause, HostNotStarted):
                raise Failure(
                    f"the modules of [hooks] cannot be loaded:\n{cause}", code=Exit.USAGE
                ) from None
            path = node_config.node.data_dir
            if isinstance(cause, StorageFailed | FileNotFoundError) and not (path / LOCK).exists():
                raise Failure(
                    f"the data directory {path} is gone: it was deleted, moved or unmounted while "
                    "the node ran. Restore it, or remove this node from the cluster and add it "
                    "again"
                ) from None
            if _is_expected(cause):
                raise Failure(str(cause)) from None
            raise

    streams = NonBlockingStreams()  # before any output: a write to a full pipe would block
    run_command(Output(as_json=False), run)


def _cause_of(error: BaseException) -> BaseException:
    """Return the error that stopped the node. A full disk, for example, can fail several tasks."""
    if isinstance(error, BaseExceptionGroup) and error.split(_is_expected)[1] is None:
        return _cause_of(error.exceptions[0])
    return unwrap_error(error)


def _is_expected(error: BaseException) -> bool:
    is_environment = isinstance(error, OSError) and (
        error.errno in _ENVIRONMENT_ERRNOS or error.filename is not None
    )
    return is_environment or isinstance(error, _EXPECTED_ERRORS)


def _configuration_problems(cause: BaseException, config: NodeConfig) -> Sequence[Problem]:
    """Return the configuration problems behind a startup error, if there are any."""
    if isinstance(cause, HooksRefused):
        return cause.problems
    if isinstance(cause, UnusableResource):
        return [cause.problem]
    if isinstance(cause, WrongDirectory):
        return [Problem(("node", "data_dir"), str(cause))]
    if isinstance(cause, CertificateError):
        keys = ("ca", "certificate", "key")
        found = [key for key in keys if getattr(config.tls, key) == cause.path]
        return [Problem(("tls", *found[:1]), str(cause))]
    return []


def _verify(out: Output, config: Config) -> None:
    """Check all data of a stopped node or of a backup."""
    node_config = load(config, os.environ)
    directory = node_config.node.data_dir
    if not (directory / IDENTITY).exists():
        raise Failure(f"{directory} is not the data directory of a node", code=Exit.USAGE)
    try:
        summary, problems = scan_stopped(directory)
    except DataDirError as error:
        raise Failure(str(error)) from None
    if problems:
        raise Failure("\n".join(problems))
    out.print_result(f"{directory}: {summary}", {"data_dir": str(directory), "detail": summary})


COMMANDS = {
    "node start": _start,
    "node health": health,
    "node verify": _verify,
    "node recover": restore.recover,
}
