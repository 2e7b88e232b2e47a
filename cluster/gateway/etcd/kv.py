"""etcd's KV service. The node validates and executes requests; this module only translates them.

The node takes the operations of a transaction as lists, and returns a list for each:

    ["put", key, value, lease, prev_kv]      -> [revision, previous row]
    ["delete", key, range_end, prev_kv]      -> [revision, number deleted, previous rows]
    ["range", key, range_end, options]       -> [revision, rows, more, count]
    ["txn", compares, success, failure]      -> [revision, succeeded, results]

A *row* is `[key, value, create_revision, mod_revision, version, lease]`. In a put, None keeps the
current value or lease.
"""

from collections.abc import Awaitable, Sequence
from typing import Any, Final

from cluster.core.machine.key_history.keys import as_text
from cluster.gateway.etcd import errors
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.call import EtcdCall
from cluster.gateway.etcd.errors import EtcdError
from cluster.gateway.etcd.key_reads import Found, KeyReads
from tremula.errors import Malformed, Rejected
from tremula.limits.keys import ETCD_TXN_LIST_MAX, KEY_BYTES_MAX
from tremula.protocol import LINEARIZABLE, LOCAL

WRITE_BYTES_MAX: Final = 1536 * 1024
"""etcd's default for `--max-request-bytes`."""
RANGE_ATTEMPTS_MAX: Final = 3
"""A range of several pages starts again if its revision is compacted in the meantime."""
_SORT_TARGETS: Final = dict(enumerate(("key", "version", "create", "mod", "value")))
_OPERATORS: Final = dict(enumerate(("=", ">", "<", "!=")))
# By etcd's enum value: our name for the target, and the field of `Compare` that has the operand.
_COMPARE_TARGETS: Final = {
    0: ("version", "version"), 1: ("create", "create_revision"), 2: ("mod", "mod_revision"),
    3: ("value", "value"), 4: ("lease", "lease"),
}  # fmt: skip
_OPTIONS: Final = {
    "limit": "limit", "revision": "revision", "keys_only": "keys_only", "count_only": "count_only",
    "min_mod_revision": "min_mod", "max_mod_revision": "max_mod",
    "min_create_revision": "min_create", "max_create_revision": "max_create",
}  # fmt: skip
_DESCEND: Final = 2
_KEY_READS: Final = KeyReads()


def key_value(row: Sequence[Any]) -> pb.Message:
    """Convert a key as the node sends it."""
    return pb.KeyValue(**_fields(row))


async def range_(call: EtcdCall, request: pb.Message) -> pb.Message:
    """Read a range. Hot path."""
    key = request.key
    if 0 < len(key) <= KEY_BYTES_MAX and len(request.ListFields()) == 1:  # it has no options
        found = await _KEY_READS.read(call.client, key)
        if found is not None:
            return _key_response(call, found)
    return await _read_pages(call, request)


def _key_response(call: EtcdCall, found: Found) -> pb.Message:
    revision, term, row = found
    header = call.header_fields(revision, term)
    if row is None:
        return pb.RangeResponse(header=header)
    return pb.RangeResponse(header=header, kvs=[_fields(row)], count=1)


async def _read_pages(call: EtcdCall, request: pb.Message) -> pb.Message:
    """Read a range page by page. With each page, the node returns the options for the next."""
    options, attempts = _range_options(request), 0
    while True:
        revision, term, rows, more, count, following = await _read_page(call, request, options)
        response = pb.RangeResponse(
            header=call.header_fields(revision, term),
            kvs=map(_fields, rows),
            more=more,
            count=count,
        )
        try:
            while following:
                _, _, rows, response.more, _, following = await _read_page(call, request, following)
                call.reserve(sum(len(row[0]) + len(row[1]) + 64 for row in rows))
                response.kvs.extend(map(key_value, rows))
            return response
        except Rejected as error:
            attempts += 1
            is_current = error.code == "revision_compacted" and request.revision <= 0
            if not is_current or attempts == RANGE_ATTEMPTS_MAX:
                raise


async def put(call: EtcdCall, request: pb.Message) -> pb.Message:
    """Write a key. Hot path.

    A plain put is the native one, so that concurrent calls reach the log as one series.
    """
    _, key, value, lease, prev_kv = item = _put(request)
    is_plain = value is not None and lease is not None and lease >= 0 and not prev_kv
    # While the node reports a problem, the etcd API may be off, which a native put would ignore.
    if is_plain and call.view.problem is None and (name := as_text(key)):
        revision = await _write(call, request, "put", [name, value, None, None, lease or None])
        return pb.PutResponse(header=call.header_fields(revision))
    revision, term, _, ((_, previous),) = await _write(call, request, "etcd.txn", [[], [item]])
    header = call.header_fields(revision, term)
    return pb.PutResponse(header=header, prev_kv=previous and _fields(previous))


async def delete_range(call: EtcdCall, request: pb.Message) -> pb.Message:
    arguments = [[], [_delete(request)]]
    revision, term, _, (result,) = await _write(call, request, "etcd.txn", arguments)
    return pb.DeleteRangeResponse(header=call.header(revision, term), **_deleted(result))


async def txn(call: EtcdCall, request: pb.Message) -> pb.Message:
    arguments = _branches(request)
    try:
        revision, term, succeeded, results = await _write(call, request, "etcd.txn", arguments)
    except Rejected as error:
        compares, success, failure = arguments
        only_reads = all(kind == "range" for kind, *_ in success + failure)
        if error.code != "limit_exceeded" or not only_reads:
            raise
        return await _long_reads(call, request, compares)
    outcome = _outcome(arguments, succeeded, results)
    return pb.TxnResponse(header=call.header_fields(revision, term), **outcome)


async def _long_reads(call: EtcdCall, request: pb.Message, compares: list[Any]) -> pb.Message:
    """Serve a transaction whose ranges are too long for a log entry: decide its compares, and read
    the ranges in pages at that revision."""
    revision, term, succeeded, _ = await call.request("etcd.txn", [compares, []])
    response = pb.TxnResponse(header=call.header_fields(revision, term), succeeded=succeeded)
    for operation in request.success if succeeded else request.failure:
        read = operation.request_range
        read.revision, read.serializable = max(read.revision, 0) or revision, False
        found = await range_(call, read)
        found.header.CopyFrom(pb.ResponseHeader(revision=revision))
        call.reserve(found.ByteSize())
        response.responses.add(response_range=found)
    return response


async def compact(call: EtcdCall, request: pb.Message) -> pb.Message:
    revision, term = await call.request("etcd.compact", [request.revision])
    return pb.CompactionResponse(header=call.header(revision, term))


def _read_page(
    call: EtcdCall, request: pb.Message, options: dict[str, Any] | None
) -> Awaitable[Any]:
    level = LOCAL if request.serializable else LINEARIZABLE
    if request.range_end or request.revision:
        return call.read_long("etcd.range", [request.key, request.range_end, options], level)
    return call.request("etcd.range", [request.key, b"", options, level])


def _write(call: EtcdCall, request: pb.Message, name: str, arguments: list[Any]) -> Awaitable[Any]:
    if call.reserved_bytes and request.ByteSize() > WRITE_BYTES_MAX:  # small ones reserve nothing
        raise EtcdError(*errors.REQUEST_TOO_LARGE)
    return call.request(name, arguments)


def _range_options(request: pb.Message) -> dict[str, Any] | None:
    if not request.key:
        raise EtcdError(*errors.EMPTY_KEY)
    options: dict[str, Any] = {}
    for field, value in request.ListFields():
        name = field.name
        if name in _OPTIONS:
            options[_OPTIONS[name]] = value
        elif name == "sort_target" and value in _SORT_TARGETS:
            options["sort"] = _SORT_TARGETS[value]
        elif name == "sort_order" and 0 <= value <= _DESCEND:
            options["descending"] = value == _DESCEND
        elif name.startswith("sort_"):
            raise EtcdError(*errors.INVALID_SORT_OPTION)
    return options or None


def _put(request: pb.Message) -> list[Any]:
    key, value, lease = request.key, request.value, request.lease
    if not key:
        raise EtcdError(*errors.EMPTY_KEY)
    if request.ignore_value:
        if value:
            raise EtcdError(*errors.VALUE_PROVIDED)
        value = None
    if request.ignore_lease:
        if lease:
            raise EtcdError(*errors.LEASE_PROVIDED)
        lease = None
    return ["put", key, value, lease, request.prev_kv]


def _delete(request: pb.Message) -> list[Any]:
    if not request.key:
        raise EtcdError(*errors.EMPTY_KEY)
    return ["delete", request.key, request.range_end, request.prev_kv]


def _branches(request: pb.Message) -> list[Any]:
    """Return the compares and the two lists of operations of a transaction."""
    branches = (request.success, request.failure)
    if max(len(request.compare), *map(len, branches)) > ETCD_TXN_LIST_MAX:  # spares the conversion
        raise EtcdError(*errors.TOO_MANY_OPERATIONS)
    return [[*map(_compare, request.compare)], *([*map(_operation, each)] for each in branches)]


def _compare(compare: pb.Message) -> list[Any]:
    if not compare.key:
        raise EtcdError(*errors.EMPTY_KEY)
    if compare.target not in _COMPARE_TARGETS or compare.result not in _OPERATORS:
        raise Malformed("a compare has an unknown target or result")
    target, field = _COMPARE_TARGETS[compare.target]
    operator = _OPERATORS[compare.result]
    return [compare.key, compare.range_end, target, operator, getattr(compare, field)]


def _operation(operation: pb.Message) -> list[Any]:
    match operation.WhichOneof("kind"):
        case "request_put":
            return _put(operation.request_put)
        case "request_range":
            request = operation.request_range
            return ["range", request.key, request.range_end, _range_options(request)]
        case "request_delete_range":
            return _delete(operation.request_delete_range)
        case "request_txn":
            return ["txn", *_branches(operation.request_txn)]
    raise EtcdError(*errors.KEY_NOT_FOUND)  # what etcd says to an empty operation


def _outcome(branches: list[Any], succeeded: bool, results: list[Any]) -> dict[str, Any]:
    """Return the fields of a transaction's response, except for its header."""
    responses = []
    for (kind, *arguments), result in zip(branches[1 if succeeded else 2], results, strict=True):
        header = {"revision": result[0]}
        if kind == "put":
            name, fields = "response_put", {"prev_kv": result[1] and _fields(result[1])}
        elif kind == "delete":
            name, fields = "response_delete_range", _deleted(result)
        elif kind == "range":
            name = "response_range"
            fields = {"kvs": map(_fields, result[1]), "more": result[2], "count": result[3]}
        else:  # etcd leaves the header of a nested transaction empty
            name, fields, header = "response_txn", _outcome(arguments, *result[1:]), {}
        responses.append({name: {"header": header, **fields}})
    return {"succeeded": succeeded, "responses": responses}


def _deleted(result: Sequence[Any]) -> dict[str, Any]:
    return {"deleted": result[1], "prev_kvs": map(_fields, result[2])}


def _fields(row: Sequence[Any]) -> dict[str, Any]:
    key, value, created, modified, version, lease = row
    return {
        "key": key, "value": value, "create_revision": created, "mod_revision": modified,
        "version": version, "lease": lease,
    }  # fmt: skip
