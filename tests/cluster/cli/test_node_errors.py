"""The errors that stop a node are shown as messages, and bugs with their traceback."""

import errno

from cluster.cli.nodes.commands import _cause_of
from cluster.core.raft.log import StorageFailed

FULL = [StorageFailed(name, "database or disk is full") for name in ("state.db", "raft.db")]


def test_simultaneous_expected_errors_are_reported_as_one() -> None:
    """A checkpoint and the Raft log can fail in the same pass of the scheduler."""
    errors = [ExceptionGroup("", FULL), OSError(errno.EACCES, "denied")]
    assert _cause_of(ExceptionGroup("", errors)) is FULL[0]


def test_an_expected_error_does_not_hide_a_bug() -> None:
    """The whole group is raised."""
    group = ExceptionGroup("", [FULL[0], KeyError("bug")])
    assert _cause_of(group) is group
