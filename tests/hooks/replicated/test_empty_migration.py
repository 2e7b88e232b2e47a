"""The migrations of handlers on a node that has none."""

from hooks.replicated.registrations import change_count
from tests.harness.entries import Driver


def test_migrating_an_empty_state_changes_nothing() -> None:
    """A node that joins a new cluster does that, and the founders do not."""
    founder, joiner = Driver(), Driver(version=13)
    founder.do("put", "k", b"")
    joiner.do("put", "k", b"")
    joiner.version = founder.version
    joiner.do("put", "k", b"")
    assert joiner.machine.entry_version == founder.machine.entry_version
    assert change_count(joiner.connection) == change_count(founder.connection)
