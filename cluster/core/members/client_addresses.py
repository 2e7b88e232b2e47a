"""The client address of each member, which it advertises when a peer session begins.

The addresses are hints. Behind a proxy or mapped ports they are unreachable for clients, so no
client follows them automatically. A node's gateway does, when its own node is unavailable, because
it is in the same network as the nodes.

Pure code, no I/O.
"""

from collections.abc import Iterable

from cluster.core.raft.membership import Member
from tremula.net.address import Address, parse_address

NODES_MAX = 1024


class ClientAddresses:
    """The client addresses that one node knows. `own` is its own listen address."""

    def __init__(self, name: str, uid: str, own: Address) -> None:
        self._own = (name, uid)
        self._known = {self._own: own}  # by name and uid, newest last

    def advertisement(self) -> list[str]:
        """Return this node's name, uid and client address."""
        return [*self._own, str(self._known[self._own])]

    def record(self, name: str, uid: str, address: str) -> None:
        """Record the address that another node advertised."""
        node_id = (name, uid)
        if node_id == self._own:
            return
        try:
            advertised = parse_address(address)
        except ValueError:
            return
        self._known.pop(node_id, None)
        if len(self._known) > NODES_MAX:
            self._known.pop(next(other for other in self._known if other != self._own))
        self._known[node_id] = advertised

    def find(self, members: Iterable[Member]) -> dict[str, str]:
        """Return the addresses by member name, omitting members not seen since this node
        started."""
        found = {}
        for member in members:
            address = self._known.get((member.name, member.uid))
            # all interfaces, so its peer host works too
            if address is not None and address.is_unspecified:
                address = address._replace(host=parse_address(member.address).host)
            if address is not None:
                found[member.name] = str(address)
        return found
