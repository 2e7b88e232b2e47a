"""The `[initial]` section: replicated settings that a cluster has before it serves any client.

They apply only to a new cluster, so they never replace an operator's later changes, and never
change a cluster that was upgraded or restored (docs/adr/0045).

Pure code, no I/O.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final

import apsw

from cluster.access import state as access
from cluster.access.grants import ADMIN
from cluster.access.secrets import TokenCredentials
from hooks.configuration.parsers import array, choice, integer, resource_name, string
from hooks.configuration.tables import setting
from pubsub import log, retention
from pubsub.apply import Apply
from tremula.events.event import AUDIT_CHANGED, SYSTEM_NODE_STARTED, SYSTEM_TOPICS
from tremula.events.topics import validate_name
from tremula.limits.events import READ_BYTES_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

OPERATION: Final = "cluster.initialize"
TOKEN_SINCE: Final = 11  # entry version
TOKEN_NAME: Final = "admin-token"  # tokens and certificates share their names
TOKEN_LIFETIME_MS: Final = 90 * 86_400_000
ADMINS_MAX: Final = 64
NEW_EVENTS_MAX: Final = 1000  # a new cluster has only a few elections in its log
_ROLES: Final = (access.NO_ROLE, *access.BUILT_IN_ROLES)
_SIGNS_OF_USE: Final = (SYSTEM_TOPICS[SYSTEM_NODE_STARTED], SYSTEM_TOPICS[AUDIT_CHANGED])
_TOKEN_HASH: Final = re.compile(r"([0-9A-Za-z]{11}):sha256:([0-9a-f]{64})")


def format_token_hash(token: TokenCredentials) -> str:
    """Return the value of `admin_token_hash` for a token."""
    return f"{token.id}:sha256:{token.hash.hex()}"


def _token_hash_problem(text: str) -> str | None:
    """The message does not quote the value, which may be the token itself."""
    if _TOKEN_HASH.fullmatch(text):
        return None
    return "expected ID:sha256:HASH, as `cluster init --gateway` writes it, and not a token"


@dataclass(frozen=True, slots=True, kw_only=True)
class InitialSection:
    """The keys, in the order of the operation's arguments."""

    admins: tuple[str, ...] = setting(
        array(resource_name)
        .checked(lambda names: f"has more than {ADMINS_MAX} names" if names[ADMINS_MAX:] else None)
        ._replace(type="array of strings"),
        (),
        "The names of client certificates that get the role `admin`, without an expiry. Later, use"
        " `cluster token`.",
    )
    certificate_role: str = setting(
        choice(_ROLES),
        ADMIN,
        "The role of all other certificates. Later, use `cluster certs default-role`.",
    )
    retention_max_age_ms: int = setting(
        integer(0),
        0,
        "Remove events of all topics at this age, once protected groups have read them. 0 keeps"
        " them. Later, use `cluster retention set '>'`.",
    )
    retention_max_bytes: int = setting(
        integer(0),
        0,
        "Cap the size of the event log by removing the oldest events, even unread ones. 0 sets no"
        " cap. Later, use `cluster retention cap`.",
    )
    admin_token_hash: str | None = setting(
        string.checked(_token_hash_problem),
        None,
        f"The hash of a first token, from `cluster init --gateway`. It is named `{TOKEN_NAME}`, has"
        " the role `admin`, and expires after 90 days. Later, use `cluster token`.",
    )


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
        or certificate_role not in _ROLES
        or not (is_count(max_age_ms) and is_count(max_bytes))
    ):
        return malformed(f"{OPERATION}: expected names, a built-in role, an age and a size")
    token = None
    if token_hash is not None:
        token = _TOKEN_HASH.fullmatch(token_hash) if isinstance(token_hash, str) else None
        if token is None or TOKEN_NAME in admins:
            return malformed(f"{OPERATION}: expected a token's hash, and no admin {TOKEN_NAME}")
    # The log does not have the events of the current entry yet. If there are any, the node retries.
    if apply.revision != log.last_revision(apply.connection) or not is_new(apply.connection):
        return False
    for name in admins:
        access.create(apply, name, None, None, (), (ADMIN,), 0)
    if token is not None:
        secret_hash = bytes.fromhex(token[2])
        access.create(apply, TOKEN_NAME, token[1], secret_hash, (), (ADMIN,), TOKEN_LIFETIME_MS)
    access.set_certificate_role(apply, certificate_role)
    if max_age_ms:
        retention.set_rule(apply, ">", max_age_ms)
    if max_bytes:
        retention.set_cap(apply, None, max_bytes)
    apply.emit(AUDIT_CHANGED, None, (None, OPERATION, None), apply.meta)
    return True
