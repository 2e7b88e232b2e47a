"""Accept the name of a webhook (`shop`) wherever a request expects its id (`ep_shop`).

The client port replaces the name before it authorizes the request, so the permission check, the
log and the audit trail see only ids. A handler that has exactly the given name takes precedence.

An *owner* is a tenant with a grant such as `webhooks.manage:acme`. For that caller, `shop` means
`ep_acme--shop`, and requests that list or create webhooks default to the owner `acme`.
"""

from collections.abc import Iterable
from typing import Any, Final

import apsw

from cluster.core.machine.access.grants import Grant, Need, first_missing
from cluster.core.server.arguments import is_linearizable
from cluster.features.handlers.permissions import own_handlers
from cluster.features.webhooks.owner_permissions import MANAGE, owners_of
from hooks.replicated import owners, registrations
from hooks.replicated.handler_groups import WEBHOOK_PREFIX
from hooks.webhooks import state as webhook_state
from tremula.errors import Malformed
from tremula.requests import REQUESTS, Request

HANDLER_REQUESTS: Final = frozenset(
    name for name in REQUESTS if name.startswith(("webhook.", "hook.", "hooks."))
)
"""The requests that may name a handler or a webhook."""


def resolve_name(
    connection: apsw.Connection, request: str, args: list[Any], grants: Iterable[Grant] | None
) -> bool:
    """Replace a webhook's name in `args` with its id.

    Return False if the name is unknown and the node must catch up before it may say so.
    """
    row = REQUESTS[request]
    own = owners_of(grants) if row.for_owner else []
    if own and grants is not None:
        _complete_for_owner(connection, row, args, grants, own)
    if not args or not row.arguments:
        return True
    # The name is `holder[key]`: the first argument, or a field of it for `hooks.explain`.
    holder: Any = args
    key: int | str = 0
    if request == "hooks.explain" and isinstance(args[0], dict) and "handler" in args[0]:
        holder, key = args[0], "handler"
    elif row.arguments[0].name not in ("handler", "webhook"):
        return True
    name = holder[key]
    if not isinstance(name, str) or registrations.find(connection, name) is not None:
        return True
    # An id is never completed: `ep_ep_acme--shop` belongs to another owner than `ep_acme--shop`.
    is_id = name.startswith(WEBHOOK_PREFIX)
    if not is_id and webhook_state.find(connection, WEBHOOK_PREFIX + name) is not None:
        holder[key] = WEBHOOK_PREFIX + name
        return True
    # The name is unknown here. Writes and linearizable reads must not rely on a stale state.
    if row.has_level:
        return not is_linearizable(args, row.level_position)
    return row.is_local or not row.changes_state


def _complete_for_owner(
    connection: apsw.Connection,
    row: Request,
    args: list[Any],
    grants: Iterable[Grant],
    own: list[str],
) -> None:
    """Fill in what a tenant has left out of `args`. `own` lists the owners in its grants.

    A listing gets these owners as its filter, a new webhook gets its owner, and a name becomes the
    id of the tenant's webhook. A tenant's result does not depend on the webhooks of others.
    """
    is_operator = (
        first_missing(grants, [Need("handlers" if row.changes_state else "observe")]) is None
    )
    first = args[0] if args else None
    if row.for_owner == "list":
        position = row.argument_names.index("owner")
        args += [None] * (position + 1 - len(args))
        if not is_operator and not args[position]:
            args[position] = ",".join(own)
    elif row.for_owner == "create":
        if not is_operator and isinstance(first, dict) and first.get(owners.KEY) is None:
            managed = owners_of(grants, MANAGE) or own[:1]
            if len(managed) > 1:
                raise Malformed(f"owner: expected one of {', '.join(managed)}")
            first[owners.KEY] = managed[0]
    elif row.for_deployer and first in own_handlers(grants, connection):
        return
    elif isinstance(first, str) and not first.startswith(WEBHOOK_PREFIX):
        # The name may already include its owner. Prefer an id that exists and is the caller's own.
        names = [first, *(owners.qualified(owner, first) for owner in own)]
        ids = [WEBHOOK_PREFIX + name for name in names]
        existing = (each for each in ids if owners.find(connection, each) in own)
        if is_operator and any(registrations.find(connection, each) for each in (first, ids[0])):
            return
        possible = ids[0] if owners.namespace_of(first) in own else ids[1]
        args[0] = next(existing, possible)
