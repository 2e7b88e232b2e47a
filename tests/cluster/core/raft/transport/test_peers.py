"""The handshake between nodes: which peers are accepted, and the codes for refusing others."""

from io import BytesIO
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.raft.membership import Membership
from cluster.core.raft.peers import (
    MAGIC,
    VERSION,
    Hello,
    PeerRefusal,
    check_peer,
    decode,
    is_replacement,
)
from tests.cluster.core.raft.ensemble import member
from tremula.net.identity import HolderKind
from tremula.net.plaintext import SPEAKS_TLS
from tremula.net.tls import Subject
from tremula.net.tls_errors import plaintext_response

CLUSTER = "c1"
MEMBERS = Membership(member(name) for name in "abc")
ROWS = MEMBERS.encode()


def hello(name: str, uid: str | None = None, **changes: Any) -> Hello:
    """Build the `Hello` of a cluster member, with some fields overridden."""
    known = Hello(name, uid or f"uid-{name}", f"{name}:1", CLUSTER, ROWS, ROWS, 10)
    return known._replace(**changes)


def code(own: Hello, other: Hello, subject: Subject | None = None) -> str | None:
    refusal = check_peer(own, MEMBERS, other, subject)
    return None if refusal is None else refusal.code


@pytest.mark.parametrize(
    "value", [hello("a"), hello("a", cluster_id=None, founders=[], members=[], members_index=0)]
)
def test_handshake_messages_round_trip(value: Hello) -> None:
    """A `Hello` and a `PeerRefusal` survive msgpack, which turns tuples into lists."""
    assert decode(msgpack.unpackb(msgpack.packb(value.encode()))) == value
    refusal = PeerRefusal("wrong_cluster", "for people")
    assert decode(msgpack.unpackb(msgpack.packb(refusal.encode()))) == refusal


GARBAGE = st.recursive(
    st.none() | st.integers() | st.text(max_size=4) | st.sampled_from((MAGIC, VERSION, "refused")),
    lambda inner: st.lists(inner, max_size=7),
    max_leaves=20,
)


@pytest.mark.slow
@given(GARBAGE)
def test_decode_never_raises_on_garbage(value: Any) -> None:
    """`decode` never raises, whatever an unauthenticated peer sends."""
    assert decode(value) is None or isinstance(decode(value), Hello | PeerRefusal)


@pytest.mark.slow
@given(st.integers(0, 6), GARBAGE)
def test_every_hello_field_is_validated(position: int, value: Any) -> None:
    """A `Hello` with an arbitrary value in one field is either rejected or well-formed."""
    fields: list[Any] = list(hello("a"))
    fields[position] = value
    decoded = decode([MAGIC, VERSION, fields])
    if decoded is not None:
        assert isinstance(decoded, Hello)
        assert all(isinstance(text, str) for text in decoded[:3])
        assert all(len(row) == 4 for row in decoded.founders + decoded.members)


@pytest.mark.parametrize(
    "members",
    [[["b", "u", "b:1", "king"]], [["b", "u", "b:1", "voter"]] * 2],
)
def test_a_hello_with_invalid_members_is_rejected(members: list[list[str]]) -> None:
    """A `Hello` with an invalid member list is rejected, because a joining node would store it."""
    assert decode(hello("b", members=members).encode()) is None


def test_an_unknown_version_or_magic_is_rejected() -> None:
    """A `Hello` with an unknown protocol version or magic string is rejected."""
    assert decode([MAGIC, VERSION + 1, list(hello("a"))]) is None
    assert decode(["else", VERSION, list(hello("a"))]) is None


def test_a_plaintext_peer_learns_that_tls_is_required() -> None:
    """A TLS port's response to plaintext decodes as a refusal that explains the mismatch."""
    (first, *_) = msgpack.Unpacker(BytesIO(plaintext_response(b"\x93")))
    assert decode(first) == PeerRefusal("tls", SPEAKS_TLS)


def test_members_and_joining_nodes_are_accepted() -> None:
    """Members, nodes without a cluster yet, and nodes waiting to be added are all accepted."""
    assert code(hello("a"), hello("b")) is None
    assert code(hello("a"), hello("d")) is None
    assert code(hello("a"), hello("b", cluster_id=None)) is None
    assert code(hello("a", cluster_id=None), hello("b", cluster_id="another")) is None


def test_another_cluster_is_refused() -> None:
    """A node from another cluster is refused even if it has a member's name."""
    assert code(hello("a"), hello("b", cluster_id="another")) == "wrong_cluster"


def test_a_duplicate_name_is_refused() -> None:
    """A peer with our name is refused unless it also has our uid, in which case it is this node."""
    assert code(hello("a"), hello("a", "else")) == "duplicate_name"
    assert code(hello("a"), hello("a")) is None


def test_a_certificate_is_valid_only_for_its_node() -> None:
    """A peer that presents another node's certificate or a client certificate is refused."""
    node = Subject(name="b", kind=HolderKind.NODE)
    assert code(hello("a"), hello("b"), node) is None
    assert code(hello("a"), hello("c"), node) == "wrong_certificate"
    client = Subject(name="b", kind=HolderKind.CLIENT)
    assert code(hello("a"), hello("b"), client) == "wrong_certificate"


def test_a_member_with_another_directory_is_refused() -> None:
    """A member with a wiped directory is refused, or left waiting if it has no cluster yet."""
    assert code(hello("a"), hello("b", "wiped")) == "forgotten_data"
    waiting = hello("b", "wiped", cluster_id=None)
    assert code(hello("a"), waiting) is None
    assert is_replacement(MEMBERS, waiting)
    assert not is_replacement(MEMBERS, hello("b"))
    assert not is_replacement(MEMBERS, hello("d", cluster_id=None))


def test_a_newer_configuration_can_vouch_for_a_new_uid() -> None:
    """A re-added member with a new uid is accepted if its newer configuration includes that uid."""
    again = [["b", "again", "b:1", "voter"]]
    assert code(hello("a"), hello("b", "again", members=again, members_index=11)) is None
    assert code(hello("a"), hello("b", "again", members=again, members_index=9)) == "forgotten_data"
    assert code(hello("a"), hello("b", "again", members_index=11)) == "forgotten_data"


def test_a_non_member_does_not_check_uids() -> None:
    """A non-member does not check uids, because its view of the members may be outdated."""
    assert code(hello("a", "outsider"), hello("b", "again")) is None
