"""The handshake between two nodes, and the reasons to refuse a peer.

The handshake carries a node's identity: its name, the uid of its data directory, and its cluster. A
node without a cluster is either bootstrapping one or waiting to be added (see datadir.py). Pure
code, no I/O.
"""

from typing import Any, NamedTuple

from cluster.core.raft.membership import Membership, is_member_text
from tremula.net.plaintext import ALERT, SPEAKS_TLS
from tremula.net.tls import Subject

MAGIC = "tremula-peer"
VERSION = 1
GROUP = 0
"""The Raft group of a frame. There is only one; the field lets groups share a session later."""


class Hello(NamedTuple):
    """The first value in each direction of a peer session."""

    name: str
    uid: str
    address: str
    cluster_id: str | None
    founders: list[list[str]]  # the initial configuration
    members: list[list[str]]  # the newest configuration that the node knows
    members_index: int  # the log index of `members`; 0 without a log

    def encode(self) -> list[Any]:
        return [MAGIC, VERSION, list(self)]


class PeerRefusal(NamedTuple):
    """Why a peer is refused: a stable code and a readable message."""

    code: str
    detail: str

    def encode(self) -> list[Any]:
        return [MAGIC, VERSION, "refused", self.code, self.detail]


def decode(value: Any) -> Hello | PeerRefusal | None:
    """Decode a handshake, or return None if `value` is not one."""
    if value == ALERT:
        return PeerRefusal("tls", SPEAKS_TLS)
    match value:
        case [str(magic), int(), "refused", str(code), str(detail)] if magic == MAGIC:
            return PeerRefusal(code, detail)
        case [
            str(magic), int(version),
            [name, uid, address, cluster_id, founders, members, int(members_index)],
        ]:  # fmt: skip
            texts = is_member_text(name) and is_member_text(uid) and isinstance(address, str)
            if magic != MAGIC or version != VERSION or not texts:
                return None
            if not (cluster_id is None or isinstance(cluster_id, str)):
                return None
            if not (_is_configuration(founders) and _is_configuration(members)):
                return None
            return Hello(name, uid, address, cluster_id, founders, members, members_index)
    return None


def check_peer(
    own: Hello, members: Membership, other: Hello, subject: Subject | None
) -> PeerRefusal | None:
    """Return why `own` refuses `other`, if it does. `subject` is from other's certificate."""
    if subject is not None and (subject.name != other.name or not subject.is_node):
        return PeerRefusal(
            "wrong_certificate",
            f"{other.name!r} presents the {subject.kind} certificate of {subject.name!r}",
        )
    if other.name == own.name and other.uid != own.uid:
        return PeerRefusal("duplicate_name", f"another node is called {own.name!r}, too")
    if own.cluster_id is not None and other.cluster_id not in (None, own.cluster_id):
        return PeerRefusal(
            "wrong_cluster",
            f"{own.name!r} belongs to cluster {own.cluster_id}, {other.name!r} to "
            f"{other.cluster_id}",
        )
    known = members.get(other.name)
    is_other = known is not None and known.uid != other.uid
    # A node without a cluster gets our handshake, so that it can wait to be added again.
    if is_other and other.cluster_id is not None and not _may_be_ahead(own, members, other):
        return PeerRefusal(
            "forgotten_data",
            f"{other.name!r} is a member with another data directory, and has to be replaced",
        )
    return None


def is_replacement(members: Membership, other: Hello) -> bool:
    """Return whether `other` has no cluster and has a member's name but not its uid.

    It gets our handshake so that it can wait to be added, but must not replace the member's
    sessions.
    """
    known = members.get(other.name)
    return known is not None and known.uid != other.uid and other.cluster_id is None


def _may_be_ahead(own: Hello, members: Membership, other: Hello) -> bool:
    """Return whether `other` may be legitimate although our configuration has another uid for it.

    An outsider's configuration may be stale, and so may a member's. A node that was removed and
    added again presents a newer one, and may be the leader that has to update us.
    """
    if not members.has(own.name, own.uid):
        return True
    claims = [other.name, other.uid] in [row[:2] for row in other.members]
    return claims and other.members_index > own.members_index


def _is_configuration(rows: Any) -> bool:
    """Return whether `Membership.decode` accepts the rows, which will be stored on disk."""
    is_table = isinstance(rows, list) and all(
        isinstance(row, list) and len(row) == 4 and all(isinstance(text, str) for text in row)
        for row in rows
    )
    try:
        Membership.decode(rows if is_table else [])
    except ValueError:  # an unknown role or a duplicate name
        return False
    return is_table
