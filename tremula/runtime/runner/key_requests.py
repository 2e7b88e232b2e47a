"""The reads of keys that a runner's hooks have sent to its supervisor."""

from collections.abc import Sequence
from itertools import count

from tremula.runtime.api.key_reader import OnValues, Values
from tremula.runtime.processes.frames import pack
from tremula.runtime.project import has_local_reads
from tremula.runtime.runner import protocol
from tremula.runtime.runner.channel import Channel


class KeyRequests:
    """Any thread may read, as long as another one receives from the channel."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._has_local_reads = has_local_reads()
        self._is_closed = False
        self._ids = count(1)
        self._waiting: dict[int, OnValues] = {}

    def read(self, call_id: int, keys: Sequence[str], may_be_local: bool, done: OnValues) -> None:
        """With the id of a call, this is a `KeyReader`. Hot path."""
        read_id = next(self._ids)
        frame = pack(protocol.READ, call_id, read_id, keys, may_be_local and self._has_local_reads)
        if self._channel.is_in_fork or len(frame) > protocol.READ_BYTES:
            return done(None)
        self._waiting[read_id] = done  # first, so that a concurrent `close` cannot miss it
        if self._is_closed:
            self.on_values(read_id, None)
        else:
            self._channel.write(frame)

    def on_values(self, read_id: int, values: Values) -> None:
        if done := self._waiting.pop(read_id, None):
            done(values)

    def close(self) -> None:
        """Decline all reads, because the channel is no longer received."""
        self._is_closed = True
        for read_id in self._waiting.copy():
            self.on_values(read_id, None)
