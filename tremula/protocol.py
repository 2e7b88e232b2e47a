"""The native protocol between clients and a node: a stream of msgpack values in each direction.

After the greeting, the client sends requests `[id, name, args, meta]`, and the node sends responses
`[id, status, value]` in any order. docs/reference/protocol.md is the specification, and this module
is the code that both sides share. It only encodes and decodes.

Input is untrusted, so every decoder limits both the number of bytes and the length that an array
may declare. msgpack allocates memory for all declared items when it reads the header, at each level
of nesting.
"""

from collections.abc import Callable, Sequence, Sized
from functools import partial, wraps
from itertools import islice
from typing import Any, Final

import msgpack

from tremula.errors import (
    LimitExceeded,
    Malformed,
    OtherDefinite,
    TremulaError,
    Unauthorized,
    VersionMismatch,
    from_wire,
)
from tremula.events.event import is_source
from tremula.net.plaintext import ALERT, SPEAKS_TLS
from tremula.requests import REQUESTS
from tremula.values.traceparent import validate_traceparent
from tremula.version import OLDEST_PEER

MAGIC: Final = "tremula"
VERSIONS: Final = (1,)  # newest first

# Response statuses. The first two complete a request; the others belong to a stream.
OK: Final = 0
ERROR: Final = 1
EVENTS: Final = 2
BOOKMARK: Final = 3
CHANGE: Final = 4
# The results of all requests of a series, in the order of their ids.
RESULTS: Final = 5
# With NO_REQUEST: the node is much slower than its peers.
SLOW: Final = 6

# Several requests of one kind that a client sends as a single request (ADR 0013).
SERIES: Final = "series"
SERIES_NAMES: Final = tuple(sorted(name for name, row in REQUESTS.items() if row.in_series))

TICKET_STREAMS: Final = "the node's list of streams with tickets (ticket_streams_max)"
"""The `queue` of Overloaded for one stream of a shared connection, which stays usable."""
# A mutation that is wrapped with an idempotency key (ADR 0053).
IDEMPOTENT: Final = "idempotent"

# The mutation that calls a hook (ADR 0098).
CALL: Final = "hook.call"

# A request with this id gets no response. A response with it concerns the whole connection.
NO_REQUEST: Final = 0

REPLY_UNTIL: Final = "reply-until"
"""The request header that holds the deadline for replies, in milliseconds since the Unix epoch."""

LINEARIZABLE: Final = "linearizable"
LOCAL: Final = "local"

# A greeting is about 100 bytes, but its token may be a JWT of 16 KiB.
GREETING_BYTES_MAX: Final = 20 * 1024
GREETING_ITEMS_MAX: Final = 64
# The most items that one array or map may declare. This exceeds the largest batch (10,000
# operations, docs/reference/limits.md), and allocates 128 KiB of pointers per level of nesting.
REQUEST_ITEMS_MAX: Final = 16_384
# A request's arrays and maps may hold this many items in total for each operation that a batch is
# allowed (counting at least 1,000 operations). A publish with the maximum number of headers has
# about 50 items, and each item costs every node 50 ns.
REQUEST_VALUES_PER_OPERATION: Final = 200
# Nesting depth of arrays and maps. An effect in a transaction has 8 levels; a schema has more.
REQUEST_DEPTH_MAX: Final = 128
# Length in characters of an argument that is a name, key, pattern or reason.
REQUEST_TEXT_MAX: Final = 16_384
# The largest response: a page of rows or events (a few MiB), or a transaction's results.
RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024
TRACE_TEXT_MAX: Final = 256  # characters of an id; a W3C traceparent has 55
INTEGER_MAX: Final = 2**63 - 1  # SQLite's maximum; msgpack allows one more bit
CHUNK_BYTES_MAX: Final = 64 * 1024  # the most that one receive adds to a buffer
FORWARDED_PATH: Final = "tremula-path"
"""The header of a forwarded event, and the start of a forwarded write's causation id."""
INTERNAL_KEY_PREFIX: Final = "tremula/"
"""The prefix of internal keys: records of incoming webhooks and the progress of forwarding."""


class ProtocolViolation(Exception):
    """The peer violated the protocol, so the connection must be closed. `error` is the reason."""

    def __init__(self, error: TremulaError) -> None:
        super().__init__(str(error))
        self.error = error


class Reader:
    """Decodes a stream of msgpack values, enforcing size limits. Hot path."""

    __slots__ = (
        "_bytes", "_bytes_max", "_count", "_count_max", "_offset", "_unpacker", "_untaken",
        "_values",
    )  # fmt: skip

    def __init__(self, bytes_max: int, items_max: int = 0, values_max: int = 0) -> None:
        """Limit each array or map to `items_max` items, and each message to `values_max` in total.

        With 0, only `bytes_max` applies. Use that for trusted peers.
        """
        self._bytes_max, self._count_max = bytes_max, values_max
        # Counted since the last complete message. msgpack's own limit only covers a single string,
        # because it drops the decoded part of an incomplete array from its buffer.
        self._bytes = self._count = 0
        self._unpacker = partial(
            msgpack.Unpacker,
            raw=False,
            strict_map_key=False,
            max_buffer_size=bytes_max + CHUNK_BYTES_MAX,
            max_ext_len=0,  # the protocol has no extension types
            read_size=CHUNK_BYTES_MAX,
            **({"max_array_len": items_max, "max_map_len": items_max} if items_max else {}),
        )
        self._values = self._unpacker()
        # Counting values doubles the time to decode a small request, so it begins with the first
        # message that is long enough to have too many. Until then, keep the bytes from the end of
        # the last complete message (`_offset`), to decode them again.
        self._untaken = bytearray() if values_max else None
        self._offset = 0

    def feed(self, chunk: bytes) -> None:
        """Buffer received bytes. Raise ProtocolViolation if a value exceeds the size limit."""
        try:
            self._values.feed(chunk)
        except msgpack.BufferFull:
            raise _too_large("message_bytes", self._bytes_max) from None
        self._bytes += len(chunk)
        if self._untaken is not None:
            self._untaken += chunk

    def take(self, values_max: int) -> list[Any]:
        """Return up to `values_max` complete values from the buffer."""
        try:
            if self._untaken is None:
                taken = list(islice(self._values, values_max))
            elif not self._untaken:
                return []
            else:
                taken = self._take_uncounted(values_max, self._untaken)
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            detail = f"not a msgpack value within bounds ({type(error).__name__}: {error})"
            raise ProtocolViolation(Malformed(detail)) from None
        if taken:
            self._bytes = self._count = 0
        elif self._bytes > self._bytes_max:
            raise _too_large("message_bytes", self._bytes_max)
        elif self._count > self._count_max:
            raise _too_large("message_values", self._count_max)
        return taken

    def _take_uncounted(self, values_max: int, untaken: bytearray) -> list[Any]:
        taken, values, end = [], self._values, self._offset
        for value in islice(values, values_max):
            taken.append(value)
            end = values.tell()
        del untaken[: end - self._offset]
        self._offset = end
        if taken or len(untaken) <= self._count_max:
            return taken
        self._values = self._unpacker(list_hook=self._counted, object_hook=self._counted)
        self._values.feed(untaken)
        self._untaken = None
        return list(islice(self._values, values_max))

    def _counted(self, container: Sized) -> Sized:
        self._count += len(container)
        return container

    def rest(self) -> bytes:
        """Return the buffered bytes after the last value taken."""
        return bytes(self._values.read_bytes(self._bytes_max + CHUNK_BYTES_MAX))


def _too_large(limit: str, maximum: int) -> ProtocolViolation:
    return ProtocolViolation(LimitExceeded(limit, maximum + 1, maximum))


def prefix_range(text: str) -> tuple[str, str]:
    """Return the range `(start, end)` of all keys that start with `text`."""
    for position in reversed(range(len(text))):
        following = ord(text[position]) + 1
        if following == 0xD800:
            following = 0xE000  # skip the surrogates, which are not characters
        if following <= 0x10FFFF:
            return text, text[:position] + chr(following)
    return text, ""


def range_within(prefix: str, start: str, end: str | None) -> tuple[str, str]:
    """Return the part of a range whose keys have a prefix. An empty bound is open."""
    lower, upper = prefix_range(prefix)
    if start:
        lower = max(lower, start)
    if end:
        upper = min(upper or end, end)
    if prefix and upper and lower >= upper:
        return prefix, prefix  # empty, and within a grant for the prefix
    return lower, upper


def encode(value: object) -> bytes:
    """Encode one value. Not meant for hot paths."""
    return bytes(msgpack.packb(value))


class EncodedList(list[bytes]):
    """A result whose items are encoded already, so that the event loop only has to join them."""

    def response(self, request_id: int) -> bytes:
        packer = msgpack.Packer()
        head = packer.pack_array_header(3), encode(request_id), encode(OK)
        return b"".join((*head, packer.pack_array_header(len(self)), *self))


def client_greeting(info: dict[str, object]) -> bytes:
    """Encode a client's first message: the magic word, its protocol versions and its details."""
    return encode([MAGIC, list(VERSIONS), info])


def server_greeting(version: int, info: dict[str, object]) -> bytes:
    """Encode the node's greeting: the negotiated version and the node's details."""
    return encode([MAGIC, version, info])


def server_refusal(error: TremulaError) -> bytes:
    """Encode the greeting that rejects a client. The connection is closed afterwards."""
    return encode([MAGIC, 0, error.to_wire()])


def greeting_reader() -> Reader:
    """Return a reader for the greeting, the only value that an unauthenticated peer may send."""
    return Reader(GREETING_BYTES_MAX, GREETING_ITEMS_MAX)


def choose_version(greeting: Any) -> int:
    """Return the newest version that both sides support, or raise ProtocolViolation."""
    if not (isinstance(greeting, list) and len(greeting) >= 3 and greeting[0] == MAGIC):
        raise ProtocolViolation(Malformed("this is not a Tremula greeting"))
    offered = greeting[1]
    if not (isinstance(offered, list) and all(isinstance(item, int) for item in offered)):
        raise ProtocolViolation(Malformed("a greeting lists the versions as integers"))
    for version in VERSIONS:
        if version in offered:
            return version
    raise ProtocolViolation(VersionMismatch(list(VERSIONS), offered[:16]))


def client_details(greeting: Any) -> dict[str, Any]:
    """Return the client's details from a greeting that `choose_version` has accepted."""
    details = greeting[2]
    return details if isinstance(details, dict) else {}


def accepted_greeting(greeting: Any) -> dict[str, Any]:
    """Return the details in a node's greeting. Raise the node's error, or ProtocolViolation."""
    if greeting == ALERT:
        raise Unauthorized(SPEAKS_TLS)
    if not (isinstance(greeting, list) and len(greeting) >= 3 and greeting[0] == MAGIC):
        raise ProtocolViolation(Malformed("this is not a Tremula node"))
    if greeting[1] == 0:
        raise from_wire(greeting[2])
    if greeting[1] not in VERSIONS or not isinstance(greeting[2], dict):
        raise ProtocolViolation(VersionMismatch(list(VERSIONS), [greeting[1]]))
    if not greeting[2].get("checks_starts"):  # a node names no release; older ones lack this flag
        detail = f"this node runs a release before {OLDEST_PEER}: upgrade the cluster first"
        raise ProtocolViolation(OtherDefinite("outdated_release", detail))
    return greeting[2]


# (client_id, seq, timeout_ms or None, trace or None). A client_id of 0 means no session, so a
# retried mutation may apply twice. The trace is [correlation id, causation id, hops, traceparent],
# followed by the source if there is one. This is a plain tuple because every request has one.
Meta = tuple[int, int, int | None, list[Any] | None]

NO_META: Final[Meta] = (0, 0, None, None)


def decode_meta(meta: Any) -> Meta:
    """Decode a request's metadata, or raise Malformed. Hot path."""
    if type(meta) is list and len(meta) == 3:  # the form that clients send without tracing
        client_id, seq, timeout_ms = meta
        if (
            type(client_id) is type(seq) is type(timeout_ms) is int
            and client_id >= 0
            and seq >= 0
            and timeout_ms >= 0
        ):
            return client_id, seq, timeout_ms, None
    if meta is None:
        return NO_META
    if type(meta) is not list or len(meta) > len(_META_FIELDS):
        raise Malformed(f"meta is nil or an array of at most {len(_META_FIELDS)} items")
    for (name, is_valid), item in zip(_META_FIELDS, meta, strict=False):
        if item is not None and not is_valid(item):
            raise Malformed(f"meta: {name} has a wrong type or value")
    client_id, seq, timeout_ms, *trace = meta + [None] * (META_NAMESPACE - len(meta))
    trace = trace[: META_NAMESPACE - META_TRACE]
    if len(meta) > META_SOURCE and meta[META_SOURCE] is not None:
        trace.append(meta[META_SOURCE])
    return client_id or 0, seq or 0, timeout_ms, trace if any(trace) else None


def _is_count(item: Any) -> bool:
    return type(item) is int and 0 <= item <= INTEGER_MAX


def _is_text(item: Any) -> bool:
    return isinstance(item, str) and len(item) <= TRACE_TEXT_MAX


def _is_traceparent(item: Any) -> bool:
    return validate_traceparent(item) is None and len(item) <= TRACE_TEXT_MAX


def _is_identifier(item: Any) -> bool:
    return _is_text(item) or _is_count(item)


# The fields by position. Each defaults to nil, and trailing defaults may be omitted.
_META_FIELDS: Final[Sequence[tuple[str, Callable[[Any], bool]]]] = (
    ("client_id", _is_count),
    ("seq", _is_count),
    ("timeout_ms", _is_count),
    ("correlation_id", _is_identifier),
    ("causation_id", _is_identifier),
    ("hops", _is_count),
    ("traceparent", _is_traceparent),
    ("namespace", lambda item: type(item) is int and item == 0),  # reserved
    ("source", is_source),
)
META_TRACE: Final = 3
META_HOPS: Final = 5
META_TRACEPARENT: Final = 6
META_NAMESPACE: Final = 7
META_SOURCE: Final = 8


def raises_malformed[**P, T](make: Callable[P, T]) -> Callable[P, T]:
    """Wrap a function so that invalid arguments raise Malformed."""

    @wraps(make)
    def made(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return make(*args, **kwargs)
        except (TypeError, ValueError) as error:
            raise Malformed(str(error)) from None

    return made
