"""Validation of peer frames: any input is accepted, ignored or rejected without a crash."""

from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.core.raft.messages import NUMBER_MAX, check
from cluster.core.raft.peers import GROUP
from tests.cluster.core.raft.ensemble import Ensemble, member

ROWS = [list(member("a"))]
VALID: dict[str, dict[str, Any]] = {
    "append_entries": {
        "term": 3, "commit_index": 4, "flight": 0, "round": 1, "stall": 0.0, "wall": 5,
        "elapsed": 0, "fsync": 0.0,
        "prevLogIdx": 4, "prevLogTerm": 2, "entries": [[b"\x00x", 5, 2], [b"\x00y", 6, 3]],
    },
    "append_reply": {
        "term": 3, "match": 6, "reset_to": None, "flight": 0, "round": 1, "wall": 5, "stall": 0.5,
        "fsync": 0.0,
    },
    "request_vote": {"term": 3, "last_log_index": 6, "last_log_term": 3, "transfer": False},
    "response_vote": {"term": 3, "wall": 5},
    "pre_vote": {"term": 4, "last_log_index": 6, "last_log_term": 3},
    "pre_vote_reply": {"term": 3, "for": 4, "granted": True, "wall": 5},
    "timeout_now": {"term": 3},
    "forward": {"id": 1, "payloads": [b"x"]},
    "forward_reply": {"id": 1, "index": 7, "term": 3, "offset": 0},
    "read_index": {"id": 1},
    "read_index_reply": {"id": 1, "index": None},
    "admin": {"id": 1, "request": "promote", "name": None, "address": ""},
    "admin_reply": {"id": 1, "error": None, "result": 7},
    "digest": {"index": 64, "digest": b"d"},
    "snapshot_chunk": {
        "term": 3, "id": 1, "index": 5, "log_term": 2, "members": ROWS, "offset": 0, "data": b"x",
        "digest": None,
    },
    "snapshot_reply": {"term": 3, "id": 1, "offset": 5, "installed": None},
}  # fmt: skip

PIECES = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.sampled_from((-1, 0, 1, 2, 3, NUMBER_MAX))
    | st.floats()
    | st.text(max_size=3)
    | st.binary(max_size=3)
)
VALUES = st.recursive(
    PIECES,
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.text(max_size=3) | st.integers(0, 5), inner, max_size=3)
    ),
    max_leaves=8,
)


def framed(kind: str, **changes: Any) -> list[Any]:
    return [GROUP, {"type": kind, **VALID[kind], **changes}]


@pytest.mark.parametrize("kind", VALID)
def test_each_message_type_requires_its_keys(kind: str) -> None:
    """A valid message of each type is accepted, but not with a missing or mistyped key."""
    assert check(framed(kind)) == {"type": kind, **VALID[kind]}
    for key in VALID[kind].keys() - {"result"}:  # an admin result may have any type
        assert check(framed(kind, **{key: {"odd": 1}})) is None, key
    for key in VALID[kind].keys() - {"prevLogIdx"}:  # without it, the message is a heartbeat
        lacking = {name: value for name, value in VALID[kind].items() if name != key}
        assert check([GROUP, {"type": kind, **lacking}]) is None, key


@pytest.mark.parametrize(
    "changes",
    [
        {"term": -1},
        {"term": NUMBER_MAX},
        {"term": 2},
        {"prevLogIdx": 5},
        {"prevLogIdx": NUMBER_MAX},
        {"prevLogTerm": 3},
        {"prevLogTerm": -1},
        {"entries": None},
        {"entries": [[b"x", 5, 3], [b"y", 6, 2]]},
        {"entries": [[b"x", 5, 3], [b"y", 7, 3]]},
        {"entries": [[b"", 5, 3]]},
        {"entries": [["x", 5, 3]]},
        {"entries": [[b"x", 5]]},
        {"stall": -0.1},
        {"stall": 1e9},
        {"fsync": 1e9},
        {"fsync": "slow"},
        {"stall": float("nan")},
    ],
)
def test_invalid_entries_are_rejected(changes: dict[str, Any]) -> None:
    """Entries with gaps, decreasing or future terms, or out-of-range numbers are rejected."""
    assert check(framed("append_entries", **changes)) is None


@pytest.mark.parametrize(
    "changes",
    [{"index": 0}, {"index": NUMBER_MAX}, {"log_term": 4}, {"members": [["a"]]}, {"members": [1]}],
)
def test_invalid_snapshot_chunks_are_rejected(changes: dict[str, Any]) -> None:
    """A snapshot chunk with an invalid index, a future term or invalid members is rejected."""
    assert check(framed("snapshot_chunk", **changes)) is None


def test_the_client_address_is_optional_but_validated() -> None:
    """The client address in `whereabouts` must be valid, and only the first one has it."""
    for fields, is_valid in (
        ({}, True),
        ({"client": ["a", "u", "h:1"]}, True),
        ({"client": [1]}, False),
    ):
        message = {"type": "whereabouts", "known": [], **fields}
        assert (check([GROUP, message]) is not None) is is_valid


def test_messages_from_a_newer_release_are_accepted() -> None:
    """Unknown message types and keys are accepted, but another Raft group is rejected."""
    assert check([GROUP, {"type": "gossip"}]) == {"type": "gossip"}
    assert check(framed("timeout_now", hint=1)) is not None
    assert check([GROUP + 1, {"type": "timeout_now", "term": 3}]) is None


@pytest.mark.slow
@given(VALUES)
def test_check_never_raises_on_garbage(frame: Any) -> None:
    """`check` never raises for any value that msgpack can decode."""
    checked = check(frame)
    assert checked is None or isinstance(checked["type"], str)


def garbled(data: st.DataObject) -> list[Any]:
    """Draw a valid message and replace a few of its values."""
    kind = data.draw(st.sampled_from(sorted(VALID)))
    changes = data.draw(st.dictionaries(st.sampled_from(sorted(VALID[kind])), VALUES, max_size=3))
    return framed(kind, **changes)


@pytest.mark.slow
@given(st.data())
def test_check_never_raises_on_garbled_messages(data: st.DataObject) -> None:
    """`check` never raises for a message with a few invalid values."""
    checked = check(garbled(data))
    assert checked is None or isinstance(checked["type"], str)


@pytest.mark.slow
@pytest.mark.parametrize("receiver", ["a", "b"])
@settings(max_examples=40)
@given(data=st.data())
def test_a_checked_message_breaks_no_node(receiver: str, data: st.DataObject) -> None:
    """No message that passes `check` crashes a node, unless it makes claims about the log.

    A leader's claims are trusted; false commits or terms are detected by other means.
    """
    nodes = Ensemble()
    nodes.elect("a")
    for _ in range(3):
        frame = garbled(data)
        if frame[1]["type"] in ("append_entries", "append_reply", "snapshot_chunk"):
            continue
        message = check(msgpack.unpackb(msgpack.packb(frame), strict_map_key=False))
        if message is not None:
            nodes.step(receiver, ("c", message))
