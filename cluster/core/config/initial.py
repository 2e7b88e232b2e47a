"""The `[initial]` section: replicated settings that a cluster has before it serves any client."""

import re
from dataclasses import dataclass
from typing import Final

from hooks.configuration.parsers import array, choice, integer, resource_name, string
from hooks.configuration.tables import setting
from tremula.requests.grants import BUILT_IN_ROLES, NO_ROLE

TOKEN_NAME: Final = "admin-token"  # tokens and certificates share their names
ADMINS_MAX: Final = 64
ROLES: Final = (NO_ROLE, *BUILT_IN_ROLES)
TOKEN_HASH: Final = re.compile(r"([0-9A-Za-z]{11}):sha256:([0-9a-f]{64})")


def _token_hash_problem(text: str) -> str | None:
    """The message does not quote the value, which may be the token itself."""
    if TOKEN_HASH.fullmatch(text):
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
        choice(ROLES),
        "admin",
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
        "Cap the size of the event log by removing the oldest events that no reader needs. 0 sets"
        " no cap. Later, use `cluster retention cap`.",
    )
    admin_token_hash: str | None = setting(
        string.checked(_token_hash_problem),
        None,
        f"The hash of a first token, from `cluster init --gateway`. It is named `{TOKEN_NAME}`, has"
        " the role `admin`, and expires after 90 days. Later, use `cluster token`.",
    )
