"""The grants with which an owner (a tenant) may send a request about its own webhooks.

The column `for_owner` of tremula/requests/ names a rule in this file. It applies only to a caller
that lacks the request's usual permission. A request about any other webhook is refused for that
permission, whether or not the webhook exists.

A rule is a pair of functions. The first returns the owners of the webhooks that the request is
about. The second lists the permissions (*needs*) for the events that the request would send or
show.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

import apsw

from cluster.core.access.arguments import Args
from cluster.core.access.event_permissions import needs_for_pattern
from cluster.core.access.group_permissions import needs_for_dead_letter, needs_for_handler
from cluster.core.access.rules import Needs
from cluster.core.machine.access.grants import ADMIN, ALL_TOPICS, Grant, Need
from hooks.configuration.definition import GROUP_PREFIX
from hooks.configuration.stored_webhook_settings import FILE
from hooks.configuration.webhook_settings import TOKEN
from hooks.replicated import owners, registrations
from hooks.replicated.handler_groups import WEBHOOK_PREFIX
from hooks.webhooks import state as webhook_state
from tremula.errors import Malformed
from tremula.events.topics import validate_pattern
from tremula.requests import Request

READ: Final = "webhooks.read"
MANAGE: Final = "webhooks.manage"
_CREDENTIALS: Final = ("token", "basic_auth")  # sent to a webhook's receiver


def owners_of(grants: Iterable[Grant] | None, action: str = READ) -> list[str]:
    """Return the owners for which the grants name this action."""
    held = (each for grant in grants or () for each in grant.all)
    return sorted({each.scope for each in held if each.action == action})


def owner_of(connection: apsw.Connection, webhook_id: str) -> str | None:
    """Return the owner of a webhook or, if there is no such handler, of its namespace."""
    if registrations.find(connection, webhook_id) is not None:
        return owners.find(connection, webhook_id)
    name = webhook_id.removeprefix(WEBHOOK_PREFIX)
    return None if name == webhook_id else owners.namespace_of(name)


def needs_as_owner(
    row: Request, args: Args, grants: Iterable[Grant], connection: apsw.Connection
) -> list[Need] | None:
    """Return the needs of a request about the caller's own webhooks, and None for any other."""
    action = MANAGE if row.changes_state else READ
    subjects, more = OWNER_RULES[row.for_owner]
    concerned = subjects(args, connection)
    if not set(concerned) <= set(owners_of(grants)):
        return None
    return [*(Need(action, str(owner)) for owner in concerned), *more(args, connection)]


def needs_for_change(args: Args, connection: apsw.Connection) -> Needs:
    """Yield the needs for reading the events of a webhook, before and after a change."""
    known = webhook_state.find(connection, args.webhook)
    if known is not None:
        yield from _pattern(known.definition["pattern"])
    definition = _map(args.get("definition"))  # only an update has one
    if (pattern := definition.get("pattern")) is not None:
        yield from _pattern(pattern)
    # These changes could reveal the stored credentials: a new URL receives them, a test shows a
    # new body, and a receiver may echo a header. So the caller must supply them again.
    if known is not None and (
        "body" in definition
        or definition.get("url") not in (None, known.definition["url"])
        or TOKEN in str(definition.get("headers"))
    ):
        stored = (key for key in _CREDENTIALS if f"{key}{FILE}" in known.contents)
        if not all(key in definition for key in stored):
            yield Need(ADMIN)


def _pattern(pattern: Any) -> Needs:
    if problem := validate_pattern(pattern):
        raise Malformed(problem)
    return needs_for_pattern(pattern)


def _map(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _text(value: Any) -> str:
    return value if isinstance(value, str) else ""


# --- the owners of the webhooks that a request is about ---


def _named(args: Args, connection: apsw.Connection) -> list[str | None]:
    return [owner_of(connection, _text(args.subject))]


def _of_group(args: Args, connection: apsw.Connection) -> list[str | None]:
    group = _text(args.group)
    is_of_handler = group.startswith(GROUP_PREFIX)
    return [owners.find(connection, group.removeprefix(GROUP_PREFIX)) if is_of_handler else None]


def _new(args: Args, connection: apsw.Connection) -> list[str | None]:
    owner = _map(args.definition).get(owners.KEY)
    return [owner if isinstance(owner, str) else None]


def _listed(args: Args, connection: apsw.Connection) -> list[str | None]:
    return [*_text(args.owner).split(",")]


# --- the needs for the events that a request would send or show ---


def _nothing(args: Args, connection: apsw.Connection) -> Needs:
    return ()


def _created(args: Args, connection: apsw.Connection) -> Needs:
    return _pattern(args.definition.get("pattern", ALL_TOPICS))


def _sent(args: Args, connection: apsw.Connection) -> Needs:
    yield from needs_for_change(args, connection)
    yield from needs_for_handler(args.webhook, connection)


def _tested(args: Args, connection: apsw.Connection) -> Needs:
    yield from needs_for_change(args, connection)
    if topic := _map(args.event).get("topic"):
        yield from _pattern(topic)


def _letter(args: Args, connection: apsw.Connection) -> Needs:
    return needs_for_dead_letter(args.group, args.revision, connection)


_Subjects = Callable[[Args, apsw.Connection], list[str | None]]
OWNER_RULES: Final[dict[str, tuple[_Subjects, Callable[[Args, apsw.Connection], Needs]]]] = {
    "list": (_listed, _nothing),
    "own": (_named, _nothing),
    "letters": (_of_group, _nothing),  # redaction.py checks each of them
    "letter": (_of_group, _letter),
    "create": (_new, _created),
    "change": (_named, needs_for_change),
    "send": (_named, _sent),
    "test": (_named, _tested),
}
