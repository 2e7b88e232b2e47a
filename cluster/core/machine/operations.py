"""Packed operations, and the entries of the Raft log that carry them.

A node encodes each write with `pack` before it proposes it. The state machine decodes a committed
entry with `unseal`, and each of its operations with `unpack`. That also rejects an operation whose
permission check is out of date.

An operation is the msgpack array `[client_id, request_seq, name, args, actor, meta]`: client_id 0
means no deduplication, meta is nil or `[correlation_id, causation_id, hops, traceparent]`. An
operation of a client has a hash of the caller's rights (the *fingerprint*; see
access/fingerprints.py) as a fifth item of meta, or in the place of a meta that would be nil. The
fingerprint's bits are inverted, which makes it negative, if the client may use only its own leases.
A sixth item of meta has the preconditions of the permission check
(cluster/core/machine/access/preconditions.py), and the fingerprint may then be nil.

An operation with an idempotency key (idempotency.py) has `[request_seq, key]` as its second item.
One that names its source (tremula/events/sources.py) has `[hops, source]` in the place of hops.

A command of the log is one kind byte and a body, a msgpack array that starts with the entry version
and the two clocks:

    0 REGULAR     [version, steady_ms, elapsed_ms, [operation, ...]]
    1 NO_OP       [version, steady_ms, elapsed_ms, leader, [voter, ...], [learner, ...]] or nothing
    2 MEMBERSHIP  [version, steady_ms, elapsed_ms, change, node, address, [member, ...]]

with member = `[name, uid, address, "voter" | "learner"]`. A packed operation travels as one opaque
byte string: sealing an entry copies bytes, and one malformed operation cannot hide its neighbours.

Requests of one kind that a client sends together travel as one operation, `each` with the args
`[name, [args, ...]]`: its request_seq is that of the first, and each has the next. Each is still
applied or rejected separately. They share only the session, the actor and the meta.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

import msgpack

from cluster.core.machine.plugins import plugins
from cluster.core.raft.entry_format import VERSION as VERSION
from cluster.core.raft.entry_format import VERSION_MIN as VERSION_MIN
from cluster.core.raft.entry_format import seal as seal
from tremula.errors import RIGHTS_CHANGED
from tremula.events import sources
from tremula.events.event import Meta, compress_meta, is_source
from tremula.limits.keys import ACTOR_BYTES_MAX, CLOCK_MS_MAX, INTEGER_MAX, TRACE_TEXT_BYTES_MAX
from tremula.values.arguments import is_count
from tremula.values.rejection import Rejection

KEYS_SINCE: Final = 11
"""The entry version from which an operation may have an idempotency key."""
PRECONDITIONS_SINCE: Final = 11
"""The entry version from which an operation may have preconditions."""

REGULAR: Final = 0
NO_OP: Final = 1
MEMBERSHIP: Final = 2

EACH: Final = "each"
UNPACK_ERRORS: Final = (ValueError, TypeError, OverflowError, msgpack.UnpackException)
"""The exceptions that msgpack raises for undecodable bytes."""

# one shared Packer: creating one costs more than packing, and only the engine's thread packs
_pack: Final[Callable[[object], bytes]] = msgpack.Packer(autoreset=True).pack
_unpack: Final[Callable[[bytes], Any]] = msgpack.unpackb


class UnsupportedEntry(Exception):
    """An entry of another release that this node cannot apply, so it must stop."""

    def __init__(self, what: str, found: int, known: int) -> None:
        super().__init__(
            f"the log has an entry of {what} {found}, and this release knows up to {known}: "
            "upgrade this node"
            if found > known
            else f"the log has an entry of {what} {found}, from before the first release, which "
            "can no longer be applied: start again with empty data directories"
        )
        self.what = what
        self.found = found
        self.known = known


class AccessState(Protocol):
    """The state against which apply verifies a permission check."""

    def __getitem__(self, principal: str, /) -> int:
        """Return the fingerprint of a principal's rights."""

    def hold(self, preconditions: list[Any], /) -> bool: ...


Operation = tuple[int, int, str, list[Any], Meta | None, bool, Any]
"""A decoded operation: client_id, request_seq, name, args, the meta that its events carry, whether
it may use only the actor's own leases, and its idempotency key or None."""


def pack(
    client_id: int,
    request_seq: int,
    name: str,
    args: Sequence[Any],
    actor: str | None = None,
    meta: Sequence[Any] | int | None = None,
) -> bytes:
    """Encode an operation. Hot path."""
    return _pack((client_id, request_seq, name, args, actor, meta))


def unwrapped(name: str, args: list[Any]) -> tuple[str, list[Any]]:
    """Return the operation inside a wrapper. A malformed wrapper is returned unchanged."""
    if name not in plugins().wrappers or len(args) < 2:
        return name, args
    *_, inner, arguments = args
    if inner.__class__ is not str or arguments.__class__ is not list:
        return name, args
    return inner, arguments


def unpack(
    payload: bytes, fingerprints: AccessState | None = None, version: int = VERSION
) -> Operation | Rejection:
    """Decode any `payload`, and verify its fingerprint and preconditions. Hot path."""
    try:
        client_id, request_seq, name, args, actor, meta = _unpack(payload)
    except UNPACK_ERRORS:
        return Rejection("malformed", "an operation is a msgpack array of six items")
    key = None
    if (
        request_seq.__class__ is list
        and version >= KEYS_SINCE
        and len(request_seq) == 2
        and request_seq[1]
    ):
        request_seq, key = request_seq
    if (
        client_id.__class__ is int
        and request_seq.__class__ is int
        and 0 <= client_id <= INTEGER_MAX
        and 0 <= request_seq <= INTEGER_MAX
        and name.__class__ is str
        and args.__class__ is list
    ):
        fingerprint = None
        if meta.__class__ is int:
            fingerprint, meta = meta, None
        elif meta.__class__ is list and len(meta) == 5 and meta[4].__class__ is int:
            fingerprint = meta.pop()
        elif meta.__class__ is list and len(meta) == 6 and version >= PRECONDITIONS_SINCE:
            *meta, fingerprint, preconditions = meta
            fingerprint = fingerprint if fingerprint.__class__ is int else None
            if fingerprints is not None and not fingerprints.hold(preconditions):
                return Rejection(
                    RIGHTS_CHANGED, "the request's target changed after it was checked"
                )
        own_leases_only = False
        if fingerprint is not None and fingerprint < 0:  # see `with_own_leases_only`
            own_leases_only, fingerprint = True, ~fingerprint
        if (
            fingerprint is not None
            and fingerprints is not None
            and (actor.__class__ is not str or fingerprints[actor] != fingerprint)
        ):
            return Rejection(RIGHTS_CHANGED, "the caller's rights changed after they were checked")
        if meta is None:  # the usual case, without a call
            if actor is None:
                return client_id, request_seq, name, args, None, own_leases_only, key
            if actor.__class__ is str and len(actor) * 4 <= ACTOR_BYTES_MAX:
                return client_id, request_seq, name, args, [actor], own_leases_only, key
        traced = _expand(actor, meta, version)
        if traced is not None:
            return client_id, request_seq, name, args, traced or None, own_leases_only, key
    return Rejection("malformed", "an item of the operation has a wrong type or value")


def with_own_leases_only(fingerprint: int) -> int:
    """Return the logged fingerprint of a caller that may use only its own leases."""
    return ~fingerprint


def unseal(body: bytes) -> list[Any] | None:
    """Return the items of an entry's body, starting with version and clocks, or None if malformed.

    Raises UnsupportedEntry for a version that this release does not support.
    """
    try:
        items = _unpack(body)
    except UNPACK_ERRORS:
        return None
    if items.__class__ is not list or len(items) < 3:
        return None
    version, wall_ms, elapsed_ms = items[:3]
    if not (is_count(version, 1) and wall_ms.__class__ is elapsed_ms.__class__ is int):
        return None
    if not (0 <= wall_ms <= CLOCK_MS_MAX and 0 <= elapsed_ms <= CLOCK_MS_MAX):
        return None
    if version > VERSION:
        raise UnsupportedEntry("version", version, VERSION)
    return items


def is_text(value: object, bytes_max: int) -> bool:
    """Check for a string of at most `bytes_max` bytes of UTF-8."""
    if value.__class__ is not str:
        return False
    # A character takes at most four bytes, so only long strings have to be encoded.
    return len(value) * 4 <= bytes_max or len(value.encode()) <= bytes_max


def _expand(actor: Any, meta: Any, version: int) -> Meta | None:
    """Return the meta for the operation's events (possibly empty), or None if it is malformed."""
    if actor is not None and not is_text(actor, ACTOR_BYTES_MAX):
        return None
    if meta is None:
        return [actor]
    if meta.__class__ is not list or len(meta) > 4:
        return None
    correlation_id, causation_id, hops, traceparent = meta + [None] * (4 - len(meta))
    source = None
    if hops.__class__ is list and len(hops) == 2 and version >= sources.SINCE:
        hops, source = hops
    if (
        (correlation_id is None or _is_identifier(correlation_id))
        and (causation_id is None or _is_identifier(causation_id))
        and (hops is None or is_count(hops))
        and (source is None or is_source(source))
        and (traceparent is None or is_text(traceparent, TRACE_TEXT_BYTES_MAX))
    ):
        stored = compress_meta(actor, correlation_id, causation_id, hops or 0, traceparent, source)
        return stored or []
    return None


def _is_identifier(value: object) -> bool:
    return is_count(value) or is_text(value, TRACE_TEXT_BYTES_MAX)
