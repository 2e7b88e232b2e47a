"""Membership changes, leadership transfers and health reports, requested on any node.

Only the leader can perform them. Any other node forwards the request over its peer session and
relays the response. If the session breaks first, the outcome is unknown.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Literal

from cluster.core.machine.operations import VERSION, pack
from cluster.core.members import health
from cluster.core.raft.core import Core
from cluster.core.raft.messages import Message
from cluster.core.raft.peers import Hello
from tremula.errors import LeaderChanged, NotLeader, Rejected, TremulaError, from_wire
from tremula.net.address import parse_address
from tremula.runtime.tasks.callback_result import Done
from tremula.values.rejection import Rejection

Request = Literal["add", "promote", "remove", "transfer", "move", "health", "confirm"]


@dataclass(eq=False, repr=False)
class Administration:
    """Performs or forwards one node's administrative requests.

    `candidates()` returns the handshakes of the nodes that are present. `is_at_home(name)` returns
    whether this node reaches the member at its configured address.
    """

    core: Core
    candidates: Callable[[], Iterable[Hello]]
    is_at_home: Callable[[str], bool]
    send: Callable[[str, Message], None]
    wake: Callable[[], None]
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        self._forwarded: dict[int, tuple[str, Done]] = {}
        self._last_request_id = 0
        self._stopping: set[str] = set()  # nodes that still respond, but are about to exit

    def announce_stop(self) -> None:
        """Tell the members not to count on this node, which may take a while to shut down."""
        self._stopping.add(self.core.name)
        for member in self.core.members.members:
            self.send(member.name, {"type": "stopping"})

    def has_quorum_of_peers(self) -> bool:
        """Return whether enough other voters are connected, and are not about to exit."""
        core = self.core
        peers = set(core.members.voters) - self._stopping - {core.name}
        return sum(map(core.is_connected, peers)) >= core.members.quorum

    def request(
        self,
        request: Request,
        name: str | None,
        address: str,
        done: Done,
        expected_members: list[str] | None = None,
    ) -> None:
        """Perform the request here or on the leader; `done` gets a result or a TremulaError.

        If `expected_members` is given, the request only succeeds while the members have exactly
        those names.
        """
        core = self.core
        if core.is_leader:
            self._perform(request, name, address, expected_members, done)
        elif core.leader is None or not core.is_connected(core.leader):
            done(core.no_leader())
        else:
            self._last_request_id += 1
            self._forwarded[self._last_request_id] = (core.leader, done)
            message = {
                "type": "admin",
                "id": self._last_request_id,
                "request": request,
                "seen": expected_members,
            }
            self.send(core.leader, {**message, "name": name, "address": address})

    def receive(self, sender: str, message: Message) -> bool:
        """Handle an administrative message; return False for any other type."""
        if message["type"] == "admin":
            request_id = message["id"]

            def respond(result: object) -> None:
                self.send(sender, {"type": "admin_reply", "id": request_id, **_encode(result)})

            what = message["request"], message["name"], message["address"], message.get("seen")
            self._perform(*what, respond)
        elif message["type"] == "admin_reply":
            _, done = self._forwarded.pop(message["id"], ("", None))
            if done is not None:
                failed = message["error"] is not None
                done(from_wire(message["error"]) if failed else message["result"])
        elif message["type"] == "stopping":
            self._stopping.add(sender)
        else:
            return False
        return True

    def link_down(self, peer: str) -> None:
        """Fail the requests forwarded to `peer` with an unknown outcome."""
        self._stopping.discard(peer)
        for request_id in [i for i, (leader, _) in self._forwarded.items() if leader == peer]:
            self._forwarded.pop(request_id)[1](LeaderChanged())

    def _perform(
        self,
        request: str,
        name: str | None,
        address: str,
        expected_members: list[str] | None,
        done: Done,
    ) -> None:
        core = self.core
        done = self._confirming_rejections(done)
        names = [member.name for member in core.members.members]
        if expected_members is not None and sorted(expected_members) != names:
            now = ", ".join(names)
            done(Rejected("members_changed", f"the members have changed and are now {now}"))
        elif request == "add":
            self._add(name or "", address, done)
        elif request == "promote":
            core.change_members("promoted", name or "", "", "", done)
        elif request == "remove":
            core.change_members("removed", name or "", "", "", done)
        elif request == "move":
            self._move(name or "", address, done)
        elif request == "transfer":
            core.transfer_leadership(self.clock(), name, done)
        elif request == "health":
            core.read(lambda error: done(error or self._describe_health()))
        elif request == "confirm":
            self._confirm_upgrade(done)
        else:
            done(Rejected("unknown_operation", f"no such change: {request!r}"))
        self.wake()

    def _describe_health(self) -> object:
        core = self.core
        if not core.is_leader:
            return NotLeader(core.leader)
        return health.describe(core, self.clock(), self._stopping, self.candidates())

    def _confirm_upgrade(self, done: Done) -> None:
        """Switch the cluster to the newest entry version, even if nodes are set to hold it back.

        Writing one entry of that version is enough, and cannot be undone.
        """
        core, versions = self.core, self.core.versions
        unready = [
            name
            for name in core.progress()
            if (support := versions.find(name)) is None or support.newest != VERSION
        ]
        if unready and versions.agreed < VERSION:
            detail = f"these members are down or run another release: {', '.join(unready)}"
            done(Rejected("upgrade_incomplete", detail))
            return

        def applied(result: object) -> None:
            versions.is_confirming = False
            done(result if isinstance(result, TremulaError) else VERSION)

        versions.is_confirming = True
        core.proposals.add(pack(0, 0, "session.expire", [0]), applied)  # it changes nothing

    def _confirming_rejections(self, done: Done) -> Done:
        """Wrap `done` to confirm leadership before a rejection, which is a definite error."""
        core, term = self.core, self.core.term

        def respond(result: object) -> None:
            if not isinstance(result, Rejected):
                done(result)
                return

            def confirmed(error: object) -> None:
                leads = error is None and core.is_leader and core.term == term
                done(result if leads else NotLeader(core.leader))

            core.read(confirmed)
            self.wake()

        return respond

    def _move(self, name: str, address: str, done: Done) -> None:
        """Update the address of a member that another node reached only at `address`.

        The leader's own view wins. Otherwise nodes on both sides of a NAT gateway would keep moving
        the member back and forth.
        """
        if self.is_at_home(name):
            done(Rejected("member_exists", f"the leader still reaches {name} at its address"))
        else:
            self.core.change_members("moved", name, "", address, done)

    def _add(self, name: str, address: str, done: Done) -> None:
        """Add a learner. It must have contacted the leader, which is how its uid is known."""
        try:
            address = str(parse_address(address)) if address else ""
        except ValueError as error:
            done(Rejected("malformed", str(error)))
            return
        known = next((each for each in self.candidates() if each.name == name), None)
        if known is None:
            hint = "start it with a member in its cluster.peers or cluster.join"
            done(Rejected("member_unreachable", f"{name} has not contacted the leader: {hint}"))
            return
        self.core.change_members("added_learner", name, known.uid, address or known.address, done)


def _encode(result: object) -> dict[str, Any]:
    if isinstance(result, Rejection):
        result = Rejected.of(result)
    if isinstance(result, TremulaError):
        return {"error": result.to_wire(), "result": None}
    return {"error": None, "result": result}
