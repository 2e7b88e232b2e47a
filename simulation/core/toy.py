"""A toy replicated state: registers that remember the log index that wrote them.

Core-level runs use it in place of the real state machine. It is as durable as `state.db`: every
entry is one transaction, but only a checkpoint is synced, so that a power loss returns to the last
checkpoint and a killed process loses nothing.
"""

import copy
from collections.abc import Callable
from typing import Any

import msgpack

from cluster.core.machine.operations import VERSION_MIN
from cluster.core.raft.membership import Membership
from cluster.core.raft.snapshot import SnapshotSink, SnapshotSource


class Registers:
    """The rows of the toy state."""

    def __init__(self, members: Membership) -> None:
        self.index = 1
        self.term = 0
        self.steady_ms = 0
        self.elapsed_ms = 0
        self.entry_version = VERSION_MIN
        self.members = members
        self.values: dict[str, tuple[int, str]] = {}

    def apply(self, index: int, term: int, command: bytes) -> list[object]:
        """Apply an entry, and return one result per operation: `[log index, position]`."""
        if index != self.index + 1:
            raise AssertionError(f"applied {index} on a state of {self.index}")
        results: list[object] = []
        # A command is a kind byte and the body `[entry version, steady_ms, elapsed_ms, ...]`
        # (cluster/core/machine/operations.py). An empty no-op has no body.
        body: list[Any] = msgpack.unpackb(command[1:]) if len(command) > 1 else [1, 0, 0]
        entry_version, steady_ms, elapsed_ms, *_ = body
        if command[0] == 0:  # a regular entry, whose item 3 lists the operations
            for position, payload in enumerate(body[3]):
                key, value = msgpack.unpackb(payload)[3]  # the operation's arguments
                self.values[key] = (index, value)
                results.append((index, position))
        elif command[0] == 2:  # a membership change, whose item 6 lists the new members
            self.members = Membership.decode(body[6])
            results.append(index)
        if len(command) > 1 and (steady_ms < self.steady_ms or elapsed_ms < self.elapsed_ms):
            raise AssertionError(f"a clock went back at entry {index}")
        self.steady_ms = max(self.steady_ms, steady_ms)
        self.elapsed_ms = max(self.elapsed_ms, elapsed_ms)
        self.entry_version = max(self.entry_version, entry_version)
        self.index, self.term = index, term
        return results


class ToyState:
    """One node's state: the current rows, and those that would survive a power loss."""

    def __init__(self, members: Membership) -> None:
        self.rows = Registers(members)
        self.synced = copy.deepcopy(self.rows)
        self.incoming: Registers | None = None

    def stamps(self) -> tuple[int, int, int, int]:
        return self.rows.steady_ms, self.rows.elapsed_ms, 0, self.rows.entry_version

    def apply(self, index: int, term: int, command: bytes) -> list[object]:
        return self.rows.apply(index, term, command)

    def checkpoint(self) -> int:
        """Make everything applied so far durable, and return its index."""
        self.synced = _copy(self.rows)
        return self.rows.index

    def lose_power(self) -> None:
        self.rows = _copy(self.synced)

    def finish_installation(self, installing: bool) -> None:
        """Adopt a snapshot that was fully received but not yet installed."""
        if installing and self.incoming is not None:
            self.rows, self.synced = self.incoming, _copy(self.incoming)
        self.incoming = None

    def create_snapshot(self, ready: Callable[[SnapshotSource | None], None]) -> None:
        ready(_Source(self.rows))

    def receive_snapshot(self) -> SnapshotSink:
        return _Sink(self)


class _Source:
    """A snapshot that is being sent. It is read in small chunks, so that it takes many messages."""

    def __init__(self, rows: Registers) -> None:
        self.index, self.term, self.members = rows.index, rows.term, rows.members
        clocks = [rows.steady_ms, rows.elapsed_ms, rows.entry_version]
        self._data: bytes = msgpack.packb(
            [rows.index, rows.term, clocks, rows.members.encode(), rows.values]
        )
        self.size = len(self._data)
        self.is_confirmed = True

    def read(self, offset: int, size: int) -> bytes:
        return self._data[offset : offset + min(size, 200)]

    def close(self) -> None:
        """Nothing to close."""


class _Sink:
    """A snapshot that is being received."""

    def __init__(self, state: ToyState) -> None:
        self._state = state
        self._data = b""

    def write(self, data: bytes) -> None:
        self._data += data

    def seal(self) -> None:
        index, term, clocks, members, values = msgpack.unpackb(self._data)
        rows = Registers(Membership.decode(members))
        rows.index, rows.term = index, term
        rows.steady_ms, rows.elapsed_ms, rows.entry_version = clocks
        rows.values = {key: (value[0], value[1]) for key, value in values.items()}
        self._state.incoming = rows

    def install(self) -> None:
        assert self._state.incoming is not None, "install follows seal"
        self._state.finish_installation(True)

    def discard(self) -> None:
        self._data = b""


def _copy(rows: Registers) -> Registers:
    duplicate = copy.copy(rows)
    duplicate.values = dict(rows.values)
    return duplicate
