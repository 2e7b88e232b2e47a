"""Tests for membership and leadership changes, which any node accepts and the leader makes."""

from typing import Any

import msgpack
import pytest

from cluster.core.members.administration import Administration
from cluster.core.members.health import check_stop
from cluster.core.raft import messages
from cluster.core.raft.consensus import RaftTiming
from cluster.core.raft.messages import Message
from cluster.core.raft.peers import GROUP, Hello
from tests.cluster.core.raft.ensemble import Ensemble
from tremula.errors import DefiniteError, LeaderChanged, NoLeader, NotLeader, Rejected


class AdminCluster:
    """An `Administration` for each node of a cluster led by `a`, and the messages between them."""

    def __init__(self, voters: str = "abc", outsiders: str = "d") -> None:
        self.nodes = Ensemble(voters, "", outsiders)
        self.nodes.elect("a")
        self.nodes.advance(RaftTiming().heartbeat)
        self.known: dict[str, Hello] = {}
        self.at_home: set[str] = set()
        self.woken: list[str] = []
        self._mail: list[tuple[str, str, bytes]] = []
        self._administrations = {name: self._open(name) for name in self.nodes.names}

    def __getitem__(self, name: str) -> Administration:
        return self._administrations[name]

    def _open(self, name: str) -> Administration:
        def send(to: str, message: Message) -> None:
            self._mail.append((name, to, msgpack.packb([GROUP, message])))

        return Administration(
            self.nodes.core(name),
            candidates=self.known.values,
            is_at_home=lambda member: member in self.at_home,
            send=send,
            wake=lambda: self.woken.append(name),
            clock=lambda: self.nodes.now,
        )

    def record_contact(self, name: str) -> None:
        """Record that the node `name` has contacted the leader."""
        self.known[name] = Hello(name, f"uid-{name}", f"{name}:1", None, [], [], 0)

    def request(self, at: str, request: Any, name: str | None, address: str = "") -> list[object]:
        """Send a request to the node `at`, and return the list that will receive its response."""
        responses: list[object] = []
        self[at].request(request, name, address, responses.append)
        return responses

    def deliver(self) -> None:
        """Deliver messages and advance the nodes until nothing is in flight."""
        for _ in range(5):
            pending, self._mail = self._mail, []
            for sender, to, data in pending:
                message = messages.check(msgpack.unpackb(data))
                assert message is not None
                assert self[to].receive(sender, message)
            self.nodes.advance(0.001)


@pytest.mark.parametrize("at", ["a", "b"])
def test_a_member_is_added_promoted_and_removed(at: str) -> None:
    """A member can be added, promoted and removed through the leader or a follower."""
    admins = AdminCluster()
    admins.record_contact("d")
    core = admins.nodes.core("a")
    for request, role in (("add", "learner"), ("promote", "voter"), ("remove", None)):
        responses = admins.request(at, request, "d")
        assert responses == []
        admins.deliver()
        assert len(responses) == 1
        assert not isinstance(responses[0], Exception), request
        member = core.members.get("d")
        assert (None if member is None else member.role) == role
    assert admins.woken[0] == "a"


def test_isolated_leader_does_not_reject_from_stale_membership() -> None:
    """An isolated leader returns `NotLeader` instead of a rejection, as its member list may be
    stale."""
    admins = AdminCluster()
    responses = admins.request("a", "remove", "x")
    assert responses == []  # no response until a quorum confirms its leadership
    admins.deliver()
    assert isinstance(responses[0], Rejected)
    admins.nodes.isolate("a")
    responses = admins.request("a", "remove", "x")
    admins.nodes.pass_time(3 * RaftTiming().election_max)
    assert len(responses) == 1
    assert isinstance(responses[0], NotLeader)


def test_explicit_address_overrides_the_advertised_one() -> None:
    """A new member gets the address in the request, or else the one it advertised."""
    admins = AdminCluster(outsiders="de")
    for name, given, expected in (("d", "", "d:1"), ("e", "elsewhere:9", "elsewhere:9")):
        admins.record_contact(name)
        admins.request("a", "add", name, given)
        admins.deliver()
        member = admins.nodes.core("a").members.get(name)
        assert member is not None
        assert (member.uid, member.address) == (f"uid-{name}", expected)


def test_unknown_node_cannot_be_added() -> None:
    """Adding a node whose uid is unknown fails with an error that says what to do."""
    admins = AdminCluster()
    responses = admins.request("b", "add", "d")
    admins.deliver()
    (response,) = responses
    assert isinstance(response, Rejected)
    assert response.reason == "member_unreachable"
    assert "cluster.join" in response.detail


@pytest.mark.parametrize(
    ("request_name", "name", "reason"),
    [
        ("promote", "z", "unknown_member"),
        ("remove", "a", "member_leads"),
        ("transfer", "z", "unknown_member"),
        ("promote", None, "unknown_member"),
        ("dance", "a", "unknown_operation"),
    ],
)
def test_forwarded_rejection_keeps_its_reason(
    request_name: str, name: str | None, reason: str
) -> None:
    """A rejection has the same reason whether the request went to the leader or a follower."""
    admins = AdminCluster()
    for at in "ab":
        responses = admins.request(at, request_name, name)
        admins.deliver()
        (response,) = responses
        assert isinstance(response, Rejected)
        assert response.reason == reason


def test_leadership_transfer_works_through_a_follower() -> None:
    """A transfer requested through a follower makes the named node leader and gets a response."""
    admins = AdminCluster()
    responses = admins.request("b", "transfer", "c")
    admins.deliver()
    admins.nodes.pass_time(0.1)
    admins.deliver()
    assert admins.nodes.core("c").is_leader
    assert responses == [None]


def test_request_fails_without_a_leader() -> None:
    """A node without a leader fails the request with the definite error `NoLeader`."""
    admins = AdminCluster()
    admins.nodes.isolate("b")
    admins.nodes.pass_time(1.0)
    assert [type(response) for response in admins.request("b", "remove", "c")] == [NoLeader]


def test_former_leader_responds_with_not_leader() -> None:
    """A request that reaches a former leader fails with the definite error `NotLeader`."""
    admins = AdminCluster()
    responses = admins.request("b", "remove", "c")
    admins.nodes.prefer_candidate("c")
    transferred: list[object] = []
    admins.nodes.core("a").transfer_leadership(admins.nodes.now, "c", transferred.append)
    admins.nodes.pass_time(0.1)
    admins.deliver()
    (response,) = responses
    assert isinstance(response, NotLeader)
    assert isinstance(response, DefiniteError)
    assert response.leader == "c"


def test_a_broken_session_leaves_the_outcome_unknown() -> None:
    """Losing the link to the leader reports an unknown outcome once, and a late response is
    ignored."""
    admins = AdminCluster()
    responses = admins.request("b", "remove", "c")
    admins["b"].link_down("c")
    assert responses == []
    admins["b"].link_down("a")
    assert [type(response) for response in responses] == [LeaderChanged]
    admins.deliver()
    assert len(responses) == 1
    assert admins.nodes.core("a").members.get("c") is None, "and it did happen"


def test_unsolicited_response_is_ignored() -> None:
    """An unsolicited response is dropped, and other message types are left to other handlers."""
    admins = AdminCluster()
    assert admins["a"].receive("b", {"type": "admin_reply", "id": 99, "error": None, "result": 1})
    assert not admins["a"].receive("b", {"type": "timeout_now", "term": 1})


def test_member_address_is_updated_unless_the_leader_reaches_it() -> None:
    """Any node can report a member's new address, unless the leader reaches it at the current
    one."""
    admins = AdminCluster()
    responses = admins.request("b", "move", "c", "elsewhere:1")
    admins.deliver()
    assert isinstance(responses[0], int)
    moved = admins.nodes.core("a").members.get("c")
    assert moved is not None
    assert (moved.address, moved.role) == ("elsewhere:1", "voter")
    admins.at_home.add("c")
    responses = admins.request("a", "move", "c", "third:1")
    admins.deliver()
    (rejection,) = responses
    assert isinstance(rejection, Rejected)


def test_invalid_address_is_rejected_before_it_is_proposed() -> None:
    """An invalid address is rejected before it is proposed, as it would stay in the log forever."""
    admins = AdminCluster()
    admins.record_contact("d")
    responses = admins.request("a", "add", "d", "127.0.0..1:7501")
    admins.deliver()
    (rejection,) = responses
    assert isinstance(rejection, Rejected)
    assert rejection.code == "malformed"
    assert admins.nodes.core("a").members.get("d") is None


def test_a_node_that_is_shutting_down_does_not_count_toward_the_quorum() -> None:
    """It may drain for a minute while it still responds. After its restart it counts again."""
    admins = AdminCluster()

    def may_stop(name: str) -> bool:
        responses: list[Any] = admins.request("c", "health", None)
        admins.deliver()
        return bool(check_stop(responses[0], [name])["ok_to_stop"])

    assert may_stop("c")
    admins["b"].announce_stop()
    assert (may_stop("b"), may_stop("c")) == (True, False)
    admins["a"].link_down("b")
    assert may_stop("c")


def test_a_request_fails_while_the_link_to_the_leader_is_down() -> None:
    """The transport would drop it, and no response would ever come."""
    admins = AdminCluster()
    admins.nodes.cut("a", "b")
    assert [type(result) for result in admins.request("b", "remove", "c")] == [NoLeader]
