"""Routes for keys. Values are raw bytes, and the ETag is the revision.

A native write accepts one expected revision, but `If-Match` and `If-None-Match` may list several.
`_change` bridges that: it tries each allowed revision in turn, or uses a transaction if the headers
only exclude revisions. Expecting `INTEGER_MAX`, which no key has, makes a write fail on purpose.

Nodes return a key as a *row*, whose fields are the parameters of `_key_fields`.
"""

import re
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any, Final

from starlette.responses import Response

from cluster.gateway.protocol.bodies import JSON, bytes_of, text_of
from cluster.gateway.protocol.headers import header
from cluster.gateway.protocol.preconditions import Preconditions, Tags, conditional, read_status
from cluster.gateway.protocol.problems import problem
from cluster.gateway.requests.arguments import arguments_of, effects_of
from cluster.gateway.requests.route_call import RouteCall, json_response
from tremula.client.api.effects import lease_id
from tremula.errors import Malformed, Rejected, TremulaError
from tremula.protocol import INTEGER_MAX, prefix_range
from tremula.values.lease_ids import format_lease_id

BYTES: Final = "application/octet-stream"
KEY_PARAMETER: Final = "key"
ETAGS_MAX: Final = 32
"""The revisions that a precondition of a write may list. Each can cost an attempt."""
ABSENT: Final = 0
"""The revision of a key that does not exist."""
_VALUE: Final = 1  # positions in the row of a key
_MOD_REVISION: Final = 3
_REVISION: Final = re.compile(r"0|[1-9][0-9]{0,17}")


def key_of(call: RouteCall) -> str:
    """Return the key from the path, or from `?key=`, which survives proxies that normalize
    paths."""
    return call.query[KEY_PARAMETER] if KEY_PARAMETER in call.query else call.path[KEY_PARAMETER]


async def read(call: RouteCall) -> Response:
    """`GET /kv/KEY`: return a value, or without a key a page of keys."""
    if not call.path.get(KEY_PARAMETER) and KEY_PARAMETER not in call.query:
        return conditional(call.request, await _page(call))
    key = key_of(call)
    row = await call.send_request("get", key, call.level)
    if row is None:
        return problem(HTTPStatus.NOT_FOUND, f'there is no key "{key}"', kind="unknown_key")
    value, revision = row[_VALUE], row[_MOD_REVISION]
    headers = {"ETag": f'"{revision}"', "Vary": "Accept"}
    if (status := read_status(call.request, str(revision))) is not None:
        if status is HTTPStatus.NOT_MODIFIED:
            return Response(None, status, headers)
        return _precondition_failed(_mismatch(key), revision)
    if JSON in (header(call.request, b"accept") or ""):
        return json_response(_key_fields(*row), headers)
    return Response(value, headers=headers, media_type=BYTES)


async def write(call: RouteCall) -> Response:
    """`PUT /kv/KEY`: the body is the value."""
    key = key_of(call)
    lease = lease_id(call.query["lease"]) if "lease" in call.query else None
    last: tuple[Any, ...] = () if lease is None else (lease,)
    if call.flag("keep_ttl"):
        last = (lease, True)
    try:
        revision = await _change(call, "put", key, call.body, call.count("ttl_ms"), last=last)
    except Rejected as error:
        return await _explain_mismatch(call, key, error)
    return json_response({"revision": revision}, {"ETag": f'"{revision}"'})


async def delete(call: RouteCall) -> Response:
    """`DELETE /kv/KEY`."""
    key = key_of(call)
    try:
        revision = await _change(call, "delete", key)
    except Rejected as error:
        return await _explain_mismatch(call, key, error)
    return json_response({"revision": revision or None, "existed": bool(revision)})


async def increment(call: RouteCall) -> Response:
    """`POST /increment`: `{"key": "visits", "amount": 2}`."""
    key, amount = call.fields["key"], call.fields.get("amount")
    expiry = arguments_of("increment", call.fields)[2:]
    row = await call.send_request("increment", key, amount, *expiry)
    return json_response({"value": int(row[_VALUE]), "revision": row[_MOD_REVISION]})


async def transact(call: RouteCall) -> Response:
    """`POST /txn`: `{"if": [{"key": "a", "revision": 7}], "then": [effect], "else": []}`."""
    compares, then, otherwise = await call.decode(_txn_arguments, call.fields)
    succeeded, results = await call.send_request("txn", compares, then, otherwise)
    results = [
        int(result[_VALUE]) if item[0] == "increment" else result
        for item, result in zip(then if succeeded else otherwise, results, strict=True)
    ]
    return json_response({"succeeded": succeeded, "results": results})


def _txn_arguments(fields: dict[str, Any]) -> list[Any]:
    compares = [each for condition in fields.get("if") or [] for each in _compares(condition)]
    branches = [
        [[name, *arguments] for name, arguments in effects_of(fields.get(branch) or [])]
        for branch in ("then", "else")
    ]
    return [compares, *branches]


def _compares(given: dict[str, Any]) -> Iterator[list[Any]]:
    if given.keys() == {"lock", "token"}:
        yield [given["lock"], "lock", "=", given["token"]]
        return
    if "key" not in given or "lock" in given or "token" in given:
        raise Malformed("if: key is required in a condition, unless it has only lock and token")
    if "value" in given:
        yield [given["key"], "value", "=", bytes_of(given, "value")]
    if "revision" in given or "value" not in given:
        yield [given["key"], "mod_revision", "=", given.get("revision", 0)]


async def _page(call: RouteCall) -> Response:
    start, end = prefix_range(call.query.get("prefix", ""))
    rows, more, revision = await call.send_request(
        "range", start, end, call.count("limit"), call.query.get("after"), call.flag("keys_only"),
        call.level,
    )  # fmt: skip
    return json_response(
        {"keys": [_key_fields(*row) for row in rows], "more": more, "revision": revision}
    )


def _key_fields(
    key: str,
    value: bytes | None,
    created: int,
    revision: int,
    version: int,
    expires: int | None,
    lease: int | None = None,
) -> dict[str, Any]:
    return {
        "key": key, **({} if value is None else text_of("value", value)), "revision": revision,
        "create_revision": created, "version": version, "expires_ms": expires,
        "lease": lease and format_lease_id(lease),
    }  # fmt: skip


async def _change(
    call: RouteCall, name: str, key: str, *arguments: Any, last: tuple[Any, ...] = ()
) -> Any:
    """Apply `put` or `delete` if the preconditions hold, atomically. Hot path.

    Raise Rejected with the code `revision_mismatch` if they do not. `last` are the arguments after
    the expected revision.
    """
    conditions = Preconditions.of(call.request)
    if conditions is None:
        return await call.send_request(name, key, *arguments, None, *last)
    match, none_match = conditions.match, conditions.none_match or Tags()
    excluded = _revisions(none_match) - {ABSENT}
    if match is not None and not match.is_any:
        allowed = _revisions(match) - excluded
        allowed = allowed & {ABSENT} if none_match.is_any else allowed
    elif none_match.is_any:
        allowed = {ABSENT} if match is None else set()
    else:  # Any revision but some. Only a transaction can say that, and it needs `keys.read`.
        excluded |= set() if match is None else {ABSENT}
        compares = [[key, "mod_revision", "!=", each] for each in sorted(excluded)]
        change = [name, key, *arguments, None, *last]
        # A failure must be a rejection, like that of a plain write, to leave an idempotency key
        # unused.
        otherwise = (
            [[name, key, *arguments, INTEGER_MAX, *last]] if call.has_idempotency_key else []
        )
        succeeded, results = await call.send_request("txn", compares, [change], otherwise)
        if not succeeded:
            raise _mismatch(key)
        return results[0]
    # The newest first: a key cannot move on to a revision that the client has already seen. Even a
    # hopeless write is sent, so that a missing grant is reported before a failed precondition.
    *newer, oldest = sorted(allowed, reverse=True) or [INTEGER_MAX]
    for revision in newer:
        try:
            return await call.send_request(name, key, *arguments, revision, *last)
        except Rejected as error:
            # An idempotency key belongs to the attempt that succeeded, which may be a later one.
            if error.code not in ("revision_mismatch", "idempotency_key_reused"):
                raise
    return await call.send_request(name, key, *arguments, oldest, *last)


def _revisions(tags: Tags) -> set[int]:
    """Return the tags that are revisions. Others match no key."""
    found = {int(tag) for tag in tags.values if _REVISION.fullmatch(tag)}
    if len(found) > ETAGS_MAX:
        raise Malformed(f"a precondition of a write may list at most {ETAGS_MAX} revisions")
    return found


def _mismatch(key: str) -> Rejected:
    return Rejected("revision_mismatch", f'key "{key}" does not meet the precondition')


async def _explain_mismatch(call: RouteCall, key: str, error: Rejected) -> Response:
    """Respond to a failed conditional write with the key's current revision."""
    if error.code != "revision_mismatch":
        raise error
    try:
        row = await call.send_request("get", key, call.level)
    except TremulaError:  # the caller may not read the key, for example
        raise error from None
    return _precondition_failed(error, ABSENT if row is None else row[_MOD_REVISION])


def _precondition_failed(error: Rejected, revision: int) -> Response:
    return problem(
        HTTPStatus.PRECONDITION_FAILED, error.message(), {"ETag": f'"{revision}"'},
        kind=error.kind, code=error.code, revision=revision,
    )  # fmt: skip
