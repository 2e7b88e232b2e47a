"""Assign (client_id, seq) to a client's mutations.

The cluster remembers the last results of a session, so a mutation can be resent while its seq is
among them. The window therefore limits the distance to the oldest unanswered seq, not just the
number in flight. It sends nothing, and never renumbers a call.
"""

from tremula.client.connection.call import ClientCall


class SequenceWindow:
    """A client's session (0 if it has none) and its unanswered mutations."""

    __slots__ = ("_distance_max", "_end", "_in_flight", "_next_seq", "client_id")

    def __init__(self, distance_max: int) -> None:
        self.client_id = 0
        self._distance_max = distance_max
        self._next_seq = 1
        self._end = 0  # seqs below this fit; recomputed only when it is reached
        self._in_flight: dict[int, ClientCall] = {}  # in seq order

    def assign_seq(self, call: ClientCall) -> bool:
        """Assign (client_id, seq).

        Return False without a session or if the window is full. Hot path.
        """
        client_id, seq = self.client_id, self._next_seq
        if seq >= self._end:
            self._end = next(iter(self._in_flight), seq) + self._distance_max
            # An urgent call may go further, or new writes could keep it from being sent.
            reserve = self._distance_max // 4 if call.is_urgent else 0
            if seq >= self._end + reserve:
                return False
        if not client_id:
            return False
        self._next_seq = seq + 1
        self._in_flight[seq] = call
        call.client_id, call.seq = client_id, seq
        return True

    def release(self, call: ClientCall) -> None:
        """Free the seq of a call that will not be resent with it."""
        self._in_flight.pop(call.seq, None)

    def restore(self, calls: list[ClientCall]) -> None:
        """Make these the only unanswered mutations."""
        self._in_flight = {call.seq: call for call in sorted(calls, key=lambda call: call.seq)}
        self._end = 0

    def forget_session(self, client_id: int) -> None:
        """Drop a session that the cluster no longer knows."""
        if self.client_id == client_id:
            self.client_id = 0
