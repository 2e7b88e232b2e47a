"""Validate the frames between nodes: `[group, message]`, where a message is a map with a `type`.

A message of a known type is checked for the keys and types that its receiver uses, so that a
malformed one closes a session and does not crash the node. Unknown types pass, because a newer
release may send them.

These fields go beyond the Raft paper:

- `flight` and `round` are counters of the leader, which a follower echoes (leader.py).
- `wall` and `elapsed` are clocks, and `shown` is a voter's estimate of the cluster's (clock.py).
- `stall` is the duration of a recent slow fsync, and `fsync` that of a usual one, in seconds.

The message `room` reports a nearly full disk, `release` a node's entry version, and `whereabouts`
the addresses of nodes.
"""

from collections.abc import Callable
from typing import Any

from cluster.core.raft.membership import Membership
from cluster.core.raft.peers import GROUP

Message = dict[str, Any]
"""A message between nodes: a map with a `type`."""

STALL_MAX_S = 2.0
"""The maximum that a slow disk adds to the election timeout."""

FRAME_BYTES_MAX = 96 << 20
"""More than a window of entries, one oversized entry and their framing."""

NUMBER_MAX = 1 << 62
"""Terms and indexes must stay below SQLite's integer limit."""

_INT, _BYTES, _LIST, _BOOL = (int,), (bytes,), (list, tuple), (bool,)
_INT_OR_NONE = (int, type(None))
_NUMBER = (int, float)
_Keys = dict[str, tuple[type, ...]]
_POSITION: _Keys = {"term": _INT, "last_log_index": _INT, "last_log_term": _INT}
_KEYS: dict[str, _Keys] = {
    "append_entries": {
        "term": _INT, "commit_index": _INT, "flight": _INT, "round": _INT, "stall": _NUMBER,
        "wall": _INT, "elapsed": _INT, "fsync": _NUMBER,
    },
    "append_reply": {
        "term": _INT, "match": _INT_OR_NONE, "reset_to": _INT_OR_NONE, "flight": _INT,
        "round": _INT, "wall": _INT, "stall": _NUMBER, "fsync": _NUMBER,
    },
    "request_vote": {**_POSITION, "transfer": _BOOL},
    "response_vote": {"term": _INT, "wall": _INT},
    "pre_vote": _POSITION,
    "pre_vote_reply": {"term": _INT, "for": _INT, "granted": _BOOL, "wall": _INT},
    "timeout_now": {"term": _INT},
    "room": {"short": _BOOL},
    "forward": {"id": _INT, "payloads": _LIST},
    "forward_reply": {"id": _INT},
    "read_index": {"id": _INT},
    "read_index_reply": {"id": _INT, "index": _INT_OR_NONE},
    "admin": {
        "id": _INT, "request": (str,), "name": (str, type(None)), "address": (str,),
    },
    "admin_reply": {"id": _INT, "error": (list, type(None))},
    "release": {"entry_version": _INT},
    "whereabouts": {"known": _LIST},
    "digest": {"index": _INT, "digest": _BYTES},
    "probe": {"id": _INT, "slow": _BOOL},
    "probe_reply": {"id": _INT, "seconds": _NUMBER},
    "delay": {"id": _INT},
    "delay_reply": {"id": _INT, "stall": _NUMBER, "trip": _NUMBER, "others": _NUMBER},
    "echo": {"id": _INT},
    "echo_reply": {"id": _INT, "delay": _NUMBER},
    "expedite": {"handler": (str,), "revision": _INT},
    "compare_request": {"id": _INT, "paced": _BOOL},
    "compare": {
        "id": _INT, "release": (str,), "index": _INT, "start": _LIST, "bytes": _INT_OR_NONE,
        "members": _LIST, "requests": (dict,), "paced": _BOOL,
    },
    "compare_result": {"id": _INT, "digest": (bytes, type(None))},
    "repair": {"problem": (str,), "index_min": _INT_OR_NONE},
    "snapshot_chunk": {
        "term": _INT, "id": _INT, "index": _INT, "log_term": _INT, "members": _LIST,
        "offset": _INT, "data": _BYTES, "digest": (bytes, type(None)),
    },
    "snapshot_reply": {"term": _INT, "id": _INT, "offset": _INT, "installed": _INT_OR_NONE},
}  # fmt: skip


def check(frame: Any) -> Message | None:
    """Return the message of a frame, or None if the frame is malformed. Hot path."""
    if not (isinstance(frame, list) and len(frame) == 2 and frame[0] == GROUP):
        return None
    message = frame[1]
    if not isinstance(message, dict) or not isinstance(message.get("type"), str):
        return None
    kind = message["type"]
    keys = _KEYS.get(kind)
    if keys is None:
        return message
    try:
        if not all(map(isinstance, map(message.__getitem__, keys), keys.values(), strict=True)):
            return None
    except KeyError:
        return None
    if "term" in keys and not 0 <= message["term"] < NUMBER_MAX:
        return None
    more = _EXTRA_CHECKS.get(kind)
    return message if more is None or more(message) else None


def _check_append(message: Message) -> bool:
    if not (_check_fsyncs(message) and 0 <= message["elapsed"] < NUMBER_MAX):
        return False
    if "prevLogIdx" not in message:
        return True  # a heartbeat
    index, term = message["prevLogIdx"], message.get("prevLogTerm")
    entries = message.get("entries")
    if not (isinstance(index, int) and isinstance(term, int) and isinstance(entries, list)):
        return False
    if not (0 <= index < NUMBER_MAX and term >= 0):
        return False
    for entry in entries:
        index += 1
        if not (isinstance(entry, list) and len(entry) == 3):
            return False
        command, entry_index, entry_term = entry
        if not (isinstance(command, bytes) and command and entry_index == index):
            return False
        # terms never go back in a log, and no entry is newer than its leader (Fig. 2)
        if not isinstance(entry_term, int) or entry_term < term:
            return False
        term = entry_term
    return bool(term <= message["term"])


def _check_fsyncs(message: Message) -> bool:
    return bool(0 <= message["fsync"] <= STALL_MAX_S and 0 <= message["stall"] <= STALL_MAX_S)


def _check_claim(message: Message) -> bool:
    claim = message.get("shown")
    return claim is None or (
        isinstance(claim, list)
        and len(claim) == 2
        and all(type(number) is int and 0 <= number < NUMBER_MAX for number in claim)
    )


def _check_forward(message: Message) -> bool:
    return all(isinstance(payload, bytes) for payload in message["payloads"])


def _check_forward_reply(message: Message) -> bool:
    if "index" in message:
        position = (message.get("term"), message.get("offset"), message["index"])
        return all(isinstance(number, int) and number >= 0 for number in position)
    leader = message.get("leader", 0)
    return isinstance(leader, str | None) and isinstance(message.get("overloaded"), bool)


def _check_snapshot_chunk(message: Message) -> bool:
    try:
        Membership.decode(message["members"])
    except ValueError, TypeError, LookupError:
        return False
    index, term = message["index"], message["log_term"]
    return bool(0 < index < NUMBER_MAX and 0 <= term <= message["term"])


def _check_compare(message: Message) -> bool:
    names = [*message["members"], *message["start"][:1]]
    ids = message["requests"].values()
    return all(isinstance(name, str) for name in names) and all(type(id_) is int for id_ in ids)


def _check_admin(message: Message) -> bool:
    seen = message.get("seen")
    return seen is None or (isinstance(seen, list) and all(isinstance(name, str) for name in seen))


def _check_addresses(message: Message) -> bool:
    own = [message["client"]] if "client" in message else []
    return all(
        isinstance(row, list) and len(row) == 3 and all(isinstance(text, str) for text in row)
        for row in [*message["known"], *own]
    )


def _check_admin_reply(message: Message) -> bool:
    return message["error"] is not None or "result" in message


_EXTRA_CHECKS: dict[str, Callable[[Message], bool]] = {
    "append_entries": _check_append,
    "append_reply": _check_fsyncs,
    "response_vote": _check_claim,
    "pre_vote_reply": _check_claim,
    "forward": _check_forward,
    "forward_reply": _check_forward_reply,
    "admin_reply": _check_admin_reply,
    "snapshot_chunk": _check_snapshot_chunk,
    "whereabouts": _check_addresses,
    "admin": _check_admin,
    "compare": _check_compare,
}
