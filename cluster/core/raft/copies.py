"""A node whose data directory is a copy, until a leader has confirmed that it lacks nothing.

The copy may have forgotten entries, terms and votes, so no majority may depend on it (ADR 0085):

1. It follows a leader, but withholds its responses. A deposed leader could otherwise commit with
   the help of a node that has forgotten the newer term.
2. It asks that leader for a read index. The response proves that a majority without this node
   accepts the leader, and names an index that covers all that was committed.
3. It responds again, and is confirmed once its log matches the leader's up to that index.

Until then it takes part only in unanimous elections, which `consensus.py` runs. Pure code.
"""

from cluster.core.raft.messages import Message


class Confirmation:
    """The progress of a copy with the leader of one term. With another, it starts over."""

    def __init__(self, term: int = 0, leader: str | None = None) -> None:
        self.term = term
        self.leader = leader
        self.is_trusted = False  # the leader is not a deposed one
        self.request_id: int | None = None  # of the request for a read index
        self.read_index: int | None = None
        self.match: int | None = None  # once the leader's entries have fitted the log
        self.acknowledged = 0  # the leader remembers that this node had the log up to here
        self.withheld: Message | None = None

    @property
    def is_complete(self) -> bool:
        """Whether the node has all that it may have acknowledged.

        A leader sends no entry that it believes the node to have, so any match includes those.
        """
        if self.read_index is None or self.match is None:
            return False
        return self.match >= self.read_index

    def record_reply(self, reply: Message) -> None:
        """Record a reply to the leader. Of those that are withheld, only that to its probe is
        needed later."""
        if reply["match"] is not None:
            self.match = max(self.match or 0, reply["match"])
        if not self.is_trusted and (reply["match"], reply["reset_to"]) != (None, None):
            self.withheld = reply
