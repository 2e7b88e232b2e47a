"""The operations that create or change a token together with its quota.

A quota limits the bytes that a token or a certificate may write in a day. It is an optional last
argument of `access.create` and `access.change`. The functions here split it off, pass the other
arguments to state.py, and store it. `identity` is the id inside a token, or None for a certificate.
"""

from typing import Any, Final

from cluster.core.machine.access import former_tokens, quota_table
from cluster.core.machine.access import state as access_state
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.plugins import plugins
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

QUOTAS_SINCE: Final = 10
_RESERVED: Final = ("token:", "jwt:", "hooks@", "operator@")


def create(apply: ApplyContext, name: Any, identity: Any, *rest: Any) -> bool | Rejection:
    """Apply `access.create`.

    `rest` is `secret_hash, grants, roles, lifetime_ms`, and optionally `quota_bytes`.
    """
    arguments, quota_bytes = rest[:4], next(iter(rest[4:]), None)
    if problem := _problem(apply, name, identity, rest[4:]):
        return problem
    result = access_state.create(apply, name, identity, *arguments)
    if not isinstance(result, Rejection):
        if identity is not None:  # a new token must not inherit from an earlier one of its name
            former_tokens.separate(apply, name)
        _store(apply, name, identity, quota_bytes or 0)
    return result


def change(apply: ApplyContext, name: Any, *rest: Any) -> bool | Rejection:
    """Apply `access.change`. A nil quota stays as it is, and 0 removes it.

    `rest` is `grants, roles, lifetime_ms, quota_bytes`, all of which are optional.
    """
    arguments, quota_bytes = rest[:3], next(iter(rest[3:]), None)
    row = access_state.find(apply.connection, name)
    identity = row.identity if row else ""
    if problem := _problem(apply, name, identity, rest[3:]):
        return problem
    result = access_state.change(apply, name, *arguments)
    if quota_bytes is not None and not isinstance(result, Rejection):
        _store(apply, name, identity, quota_bytes)
    return result


def _problem(
    apply: ApplyContext, name: Any, identity: Any, quota: tuple[Any, ...]
) -> Rejection | None:
    """Validate the optional last argument, which is malformed in older entries.

    `quota` is empty if that argument was omitted, and otherwise `(quota_bytes,)`.
    """
    if quota and apply.version < QUOTAS_SINCE:
        return malformed("quotas are not available until all members of the cluster are upgraded")
    if not quota or quota[0] is None:
        return None
    if not is_count(quota[0]):
        return malformed("quota_bytes: expected a non-negative integer")
    if quota[0] and identity is None and is_reserved(name):
        return malformed("a certificate with this name cannot have a quota: the cluster uses it")
    return None


def is_reserved(certificate: Any) -> bool:
    """Check whether a certificate's name could be the principal of a node or a token."""
    return certificate == "system" or str(certificate).startswith(_RESERVED)


def _store(apply: ApplyContext, name: str, identity: str | None, quota_bytes: int) -> None:
    if identity is not None or not is_reserved(name):
        principal = quota_table.principal_of(name, is_token=identity is not None)
        quota_table.store(apply.connection, principal, quota_bytes, plugins().payer_columns)
        apply.quotas = quota_table.principals(apply.connection)
