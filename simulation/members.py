"""The members according to a log, computed without the product's `Membership`.

invariants.py uses this to count majorities, so that a bug in the product's own bookkeeping cannot
hide itself. A *uid* identifies a data directory, and changes when a node's disk is wiped.
"""

from collections.abc import Mapping
from typing import NamedTuple

import msgpack

from cluster.core.raft.log import LogStore

MEMBERSHIP_KIND = b"\x02"  # the first byte of a log entry that changes the members


class Seat(NamedTuple):
    """The data directory that belongs to a member's name, and its role."""

    uid: str
    role: str


class MemberHistory:
    """Replays the changes in a log, starting from the members that the simulator has set up."""

    def __init__(self, founders: Mapping[str, str]) -> None:
        """`founders` has the uid of each initial member, as soon as it has one."""
        self._founders = founders
        self._committed: dict[int, bytes] = {}  # membership commands by index, in order

    def record_commit(self, index: int, command: bytes) -> None:
        if command.startswith(MEMBERSHIP_KIND):
            self._committed[index] = command

    def members(self, log: LogStore, committed_index: int) -> dict[str, Seat]:
        """Return the members at the end of a log that is committed up to `committed_index`."""
        # Up to this index, use the recorded commits, because the log may have been compacted.
        shared = max(committed_index, log.first.index)
        commands = [command for index, command in self._committed.items() if index <= shared]
        commands += [entry.command for entry in log.slice(shared + 1, len(log), 1 << 62)]
        members = {name: Seat(uid, "voter") for name, uid in self._founders.items()}
        for command in commands:
            if command.startswith(MEMBERSHIP_KIND):
                _apply_change(members, command)
        return members

    def voters(self, log: LogStore, committed_index: int) -> dict[str, str]:
        """Return the uid of each voter among `members`."""
        members = self.members(log, committed_index)
        return {name: seat.uid for name, seat in members.items() if seat.role == "voter"}


def _apply_change(members: dict[str, Seat], command: bytes) -> None:
    """Apply the requested change. The entry's list of members only supplies a new member's uid."""
    # The body is `[version, steady_ms, elapsed_ms, change, node, address, members]`, and each
    # member is `[name, uid, address, role]`.
    change, name, _, rows = msgpack.unpackb(command[1:])[3:7]
    if change == "added_learner":
        uid = next(row[1] for row in rows if row[0] == name)
        members[name] = Seat(uid, "learner")
    elif change == "promoted":
        members[name] = Seat(members[name].uid, "voter")
    elif change == "removed":
        del members[name]
