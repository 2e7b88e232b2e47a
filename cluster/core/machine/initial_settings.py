"""Apply the `[initial]` section: settings that a cluster has before it serves any client.

They apply only to a new cluster, so they never replace an operator's later changes, and never
change a cluster that was upgraded or restored (docs/adr/0045).

Pure code, no I/O.
"""

from typing import Any, Final

import apsw

from cluster.core.config.initial import ADMINS_MAX, ROLES, TOKEN_HASH, TOKEN_NAME
from cluster.core.machine.access import state as access
from cluster.core.machine.access.grants import ADMIN
from cluster.core.machine.access.secrets import TokenCredentials
from pubsub import log, retention_rules
from pubsub.apply import Apply
from tremula.events.event import AUDIT_CHANGED, SYSTEM_NODE_STARTED, SYSTEM_TOPICS
from tremula.events.topics import validate_name
from tremula.limits.events import READ_BYTES_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

OPERATION: Final = "cluster.initialize"
TOKEN_LIFETIME_MS: Final = 90 * 86_400_000
NEW_EVENTS_MAX: Final = 1000  # a new cluster has only a few elections in its log
_SIGNS_OF_USE: Final = (SYSTEM_TOPICS[SYSTEM_NODE_STARTED], SYSTEM_TOPICS[AUDIT_CHANGED])


def format_token_hash(token: TokenCredentials) -> str:
    """Return the value of `admin_token_hash` for a token."""
    return f"{token.id}:sha256:{token.hash.hex()}"


def is_new(connection: apsw.Connection) -> bool:
    """Return whether the cluster has no initial settings, and no node has reported its start."""
    last = log.last_revision(connection)
    if last > NEW_EVENTS_MAX:
        return False
    events = log.read(connection, 1, NEW_EVENTS_MAX, READ_BYTES_MAX)
    return len(events) == last and not any(event.topic in _SIGNS_OF_USE for event in events)


def initialize(
    apply: Apply,
    admins: Any,
    certificate_role: Any,
    max_age_ms: Any,
    max_bytes: Any,
    token_hash: Any = None,
) -> bool | Rejection:
    """Apply `cluster.initialize`, and return whether the settings were adopted."""
    if (
        not isinstance(admins, list | tuple)
        or len(admins) > ADMINS_MAX
        or any(validate_name(name, None) for name in admins)
        or certificate_role not in ROLES
        or not (is_count(max_age_ms) and is_count(max_bytes))
    ):
        return malformed(f"{OPERATION}: expected names, a built-in role, an age and a size")
    token = None
    if token_hash is not None:
        token = TOKEN_HASH.fullmatch(token_hash) if isinstance(token_hash, str) else None
        if token is None or TOKEN_NAME in admins:
            return malformed(f"{OPERATION}: expected a token's hash, and no admin {TOKEN_NAME}")
    # The log does not have the events of the current entry yet. If there are any, the node retries.
    if apply.revision != log.last_revision(apply.connection) or not is_new(apply.connection):
        return False
    for name in admins:
        access.create(
            apply, name, identity=None, secret_hash=None, grants=(), roles=(ADMIN,), lifetime_ms=0
        )
    if token is not None:
        token_id, hex_hash = token.groups()
        secret_hash = bytes.fromhex(hex_hash)
        access.create(
            apply,
            TOKEN_NAME,
            token_id,
            secret_hash=secret_hash,
            grants=(),
            roles=(ADMIN,),
            lifetime_ms=TOKEN_LIFETIME_MS,
        )
    access.set_certificate_role(apply, certificate_role)
    if max_age_ms:
        retention_rules.set_rule(apply, ">", max_age_ms)
    if max_bytes:
        retention_rules.set_cap(apply, None, max_bytes)
    apply.emit(AUDIT_CHANGED, None, (None, OPERATION, None), apply.meta)
    return True
