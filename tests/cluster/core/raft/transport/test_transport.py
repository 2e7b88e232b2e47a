"""The peer transport: links of two sessions, handshakes, invalid peers and reused names."""

import msgpack
import trio
from trio.testing import MockClock

from cluster.core.raft.dialer import HALF_LINK_S, REDIAL_MAX_S
from cluster.core.raft.peers import GROUP, PeerRefusal
from cluster.core.raft.transport import GREETING_TIMEOUT_S, HELD_MAX
from tests.cluster.core.raft.transport.linked_nodes import PING, Node, linked, running
from tests.cluster.core.raft.transport.memory_network import MemoryNetwork, MemorySession
from tests.harness.waiting import until
from tremula.net.keepalive import POLL_INTERVAL_S


async def test_a_link_is_up_when_both_have_dialled(autojump_clock: MockClock) -> None:
    """A link comes up only when both nodes have dialled, and then delivers messages in order."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b):
        a.transport.dial({"b": ["b:1"]})
        await trio.sleep(1.0)
        assert not a.transport.is_up("b")
        b.transport.dial({"a": ["a:1"]})
        await until(lambda: a.transport.is_up("b") and b.transport.is_up("a"))
        for number in range(100):
            a.transport.send("b", {"type": "ping", "number": number})
        await until(lambda: len(b.received_messages) == 100)
    assert [message["number"] for _, message in b.received_messages] == list(range(100))
    assert a.links()[0] == ("up", "b")
    assert b.links()[0] == ("up", "a")


async def test_early_messages_are_held_until_the_link_is_up(autojump_clock: MockClock) -> None:
    """Messages are held until the link is up, because a reply to them would be lost.

    A node of entry version 3 sends right after the handshake, and a leader does not repeat a probe.
    """
    network = MemoryNetwork()
    network.responses_held.add("a:1")  # b has not yet received a's handshake response
    a, b = Node(network, "a"), Node(network, "b")
    b.sends_pong = True
    async with running(a, b):
        b.transport.dial({"a": ["a:1"]})
        older = await greet(network, msgpack.packb(a.hello().encode()), "b")
        older.send_nowait(msgpack.packb([GROUP, PING]))
        await trio.sleep(0.1)
        assert not b.transport.is_up("a")
        assert b.received_messages == []
        network.dialled("a:1")[0].release()
        await until(lambda: b.received_messages == [("a", PING)])


async def test_held_messages_are_bounded(autojump_clock: MockClock) -> None:
    """A peer that sends more than HELD_MAX messages before the link is up is disconnected."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b):
        older = await greet(network, msgpack.packb(a.hello().encode()), "b")
        older.send_nowait(msgpack.packb([GROUP, PING]) * (HELD_MAX + 1))
        await until(lambda: older.ended)
    assert b.received_messages == []


async def test_a_silent_session_is_replaced(
    autojump_clock: MockClock,
) -> None:
    """A session to a silent machine is replaced without waiting for TCP's exponential backoff."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b):
        await linked(a, b)
        silent = network.dialled("b:1")[0]
        silent.silent = True
        with trio.fail_after(2 * POLL_INTERVAL_S):
            await until(lambda: silent.closed)
        await until(lambda: a.links() == [("up", "b"), ("down", "b"), ("up", "b")])
    assert silent.close_reason == "the other machine does not answer"


async def test_a_broken_session_is_reported_and_reconnected(autojump_clock: MockClock) -> None:
    """When either session breaks, both nodes report the link down, and then reconnect."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b):
        await linked(a, b)
        for address in ("a:1", "b:1"):
            before = len(a.links()), len(b.links())
            network.dialled(address)[0].close("cut")
            await until(lambda then=before: len(a.links()) > then[0] + 1)  # type: ignore[misc]
            await until(lambda then=before: len(b.links()) > then[1] + 1)  # type: ignore[misc]
            assert a.links()[-2:] == [("down", "b"), ("up", "b")]
            assert b.links()[-2:] == [("down", "a"), ("up", "a")]


async def test_a_half_open_link_repeats_the_handshake(autojump_clock: MockClock) -> None:
    """A half-open link repeats its handshake, so that the peer can learn of a reason to dial
    back."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    b.dials_back_at = 7
    async with running(a, b):
        a.transport.dial({"b": ["b:1"]})
        await until(lambda: ("met", "a") in b.callbacks)
        a.members_index = 7
        await until(lambda: a.transport.is_up("b") and b.transport.is_up("a"))
        before = len(a.callbacks)
        await trio.sleep(10 * HALF_LINK_S)
        assert len(a.callbacks) == before, "a complete link is left alone"


async def test_nothing_is_sent_on_a_link_that_is_down(autojump_clock: MockClock) -> None:
    """A message sent while the link is down is dropped and not delivered later."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b):
        a.transport.send("b", PING)
        await linked(a, b)
        await trio.sleep(0.1)
    assert b.received_messages == []


async def greet(network: MemoryNetwork, data: bytes, host: str = "a") -> MemorySession:
    session = await network.connect(host, 1)
    assert isinstance(session, MemorySession)
    session.send_nowait(data)
    return session


async def test_invalid_handshakes_are_closed_and_reported(autojump_clock: MockClock) -> None:
    """A connection with a missing or invalid handshake is closed and reported."""
    network = MemoryNetwork()
    a = Node(network, "a")
    async with running(a):
        sessions = [
            await greet(network, b"GET / HTTP/1.1\r\n\r\n"),
            await greet(network, b""),
            await greet(network, msgpack.packb(["tremula-peer", 99, []])),
        ]
        await trio.sleep(GREETING_TIMEOUT_S * 2)
        assert all(session.ended for session in sessions)
    assert [event for event, _ in a.callbacks] == ["stranger"] * 3


async def test_a_malformed_frame_ends_the_session(autojump_clock: MockClock) -> None:
    """A malformed frame closes only its session, and the link recovers."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b):
        await linked(a, b)
        network.dialled("b:1")[0].send_nowait(msgpack.packb([GROUP, "no message"]))
        await until(lambda: a.links()[-2:] == [("down", "b"), ("up", "b")])
        network.dialled("b:1")[0].send_nowait(b"\xc1")
        await until(lambda: len(a.links()) == 5)
        a.transport.send("b", PING)
        await until(lambda: b.received_messages == [("a", PING)])
    assert [event for event, _ in b.callbacks].count("stranger") == 2


async def test_both_sides_learn_the_refusal_code(autojump_clock: MockClock) -> None:
    """Both sides of a refused handshake get the same code, and no link comes up."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    b.refusal = PeerRefusal("wrong_cluster", "b belongs to another cluster")
    async with running(a, b):
        a.transport.dial({"b": ["b:1"]})
        await until(lambda: ("refused", "wrong_cluster") in a.callbacks)
    assert ("refused", "wrong_cluster") in b.callbacks
    assert a.links() == b.links() == []


async def test_a_node_does_not_talk_to_itself(autojump_clock: MockClock) -> None:
    """A node that dials its own address detects this and opens no link."""
    network = MemoryNetwork()
    a = Node(network, "a")
    async with running(a):
        a.transport.dial({}, ["a:1"])
        await until(lambda: ("refused", "self") in a.callbacks)
    assert a.links() == []


async def test_two_addresses_of_one_node_do_not_take_turns(autojump_clock: MockClock) -> None:
    """A peer's second address is not dialled while a session to its first is up."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b) as nursery:
        await b.transport.serve(("alias", 1), nursery)
        await linked(a, b)
        a.transport.dial({"b": ["b:1"]}, ["alias:1"])
        await trio.sleep(10 * REDIAL_MAX_S)
        settled = len(a.links())
        assert settled <= 3
        await trio.sleep(20 * REDIAL_MAX_S)
        assert len(a.links()) == settled
        assert a.transport.is_up("b")


async def test_no_reply_is_lost_between_two_sessions_of_one_node(
    autojump_clock: MockClock,
) -> None:
    """No reply is lost when a peer opens a second session while still sending on the first."""
    network = MemoryNetwork()
    network.responses_held.add("alias:1")
    network.requests_held.add("alias:1")
    a, b = Node(network, "a"), Node(network, "b")
    a.sends_ping = b.sends_pong = True
    async with running(a, b) as nursery:
        await a.transport.serve(("alias", 1), nursery)
        a.transport.dial({"b": ["b:1"]})
        b.transport.dial({"a": ["a:1"]}, ["alias:1"])
        await until(lambda: ("answered", "b") in a.callbacks)
        older, newer = network.dialled("a:1")[0], network.dialled("alias:1")[0]
        older.held = True  # if a closes this session, b finds out late
        assert newer.other is not None
        newer.other.release()
        await trio.sleep(0.1)
        newer.release()
        await trio.sleep(0.1)
        older.release()
        await trio.sleep(0.1)
        assert a.transport.is_up("b")
        assert [event for event, _ in a.callbacks if event in ("up", "answered")][-1] == "answered"


async def test_another_node_of_the_same_name_takes_the_whole_link(
    autojump_clock: MockClock,
) -> None:
    """A link never mixes sessions of two uids, and `require_uid` restores the expected node."""
    network = MemoryNetwork()
    a, b = Node(network, "a"), Node(network, "b")
    async with running(a, b):
        await linked(a, b)
        wiped = Node(network, "b", uid="uid-new")
        session = await greet(network, msgpack.packb(wiped.hello().encode()))
        await until(lambda: not a.transport.is_up("b"))
        assert a.transport.uid_of("b") == "uid-new"
        a.transport.require_uid("b", "uid-b")
        await until(lambda: session.ended)
        await until(lambda: a.transport.is_up("b"))
        assert a.transport.uid_of("b") == "uid-b"
