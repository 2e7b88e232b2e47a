"""The actions that a grant can allow, and the built-in roles, in the order of listings."""

from collections.abc import Mapping
from typing import Final, Literal

Scope = Literal["prefix", "pattern", "names", "owner"]

SCOPES: Final[dict[str, Scope | None]] = {
    "keys.read": "prefix",
    "keys.write": "prefix",
    "topics.read": "pattern",
    "topics.publish": "pattern",
    "topics.respond": "pattern",
    "topics.call": "pattern",
    "groups.read": "names",
    "groups.use": "names",
    "jobs.submit": "names",
    "jobs.work": "names",
    "jobs.read": "names",
    "jobs.manage": "names",
    "schedules.read": "names",
    "schedules.write": "names",
    "webhooks.read": "owner",
    "webhooks.manage": "owner",
    "leases.read": None,
    "leases.use": None,
    "leases.manage": None,
    "observe": None,
    "handlers": None,
    "handlers.manage": "names",
    "webhooks.answers": None,
    "vetoes.write": None,
    "vetoes.override": None,
    "admin": None,
}
"""Each action, and the kind of its scope. None is for the whole cluster."""
IMPLIED: Final = {
    "groups.use": "groups.read", "jobs.work": "jobs.read", "jobs.manage": "jobs.read",
    "schedules.write": "schedules.read", "leases.manage": "leases.use",
    "webhooks.manage": "webhooks.read",
}  # fmt: skip
"""Actions that imply a weaker one in the same scope."""

NO_ROLE: Final = "none"
"""The certificate role that grants nothing, even if a role has this name."""
_READS: Final = (
    "observe", "keys.read:", "topics.read:>", "groups.read:*", "jobs.read:*", "schedules.read:*",
    "leases.read",
)  # fmt: skip
BUILT_IN_ROLES: Final[Mapping[str, tuple[str, ...]]] = {
    "admin": ("admin",),
    "reader": _READS,
    "developer": (
        *_READS, "keys.write:", "topics.publish:>", "topics.respond:>", "groups.use:*",
        "jobs.submit:*", "jobs.work:*", "jobs.manage:*", "schedules.write:*", "leases.manage",
        "topics.call:>",
    ),
}  # fmt: skip
"""The roles that every cluster has. They cannot be changed."""
