"""What the grant `handlers.manage:NAMES` allows: deploying hooks, and operating those of workers.

Requests about handlers normally need a cluster-wide grant, such as `handlers`. A *deployer* has
only `handlers.manage` for some names. It may send those requests for a hook that a worker has
deployed under such a name, provided that it may also read the hook's events.

The column `for_deployer` of tremula/requests/ names one of `_RULES`, which applies only to a caller
that lacks the request's usual permission. A rule finds the handler in the arguments, and lists any
further *needs* (required permissions). A `concealed` need does not reveal its scope in a denial.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import apsw

from cluster.core.access.arguments import Args, named
from cluster.core.access.event_permissions import ALL_DATA, needs_for_event, needs_for_pattern
from cluster.core.access.group_permissions import needs_for_editing, needs_for_group_pattern
from cluster.core.access.permissions import as_text, needs_for_content_type
from cluster.core.access.redaction import Row, without
from cluster.core.access.rules import AccessRules, Grants, Needs, Redacting
from cluster.core.machine.access.grants import ALL_TOPICS, Need, concealed, first_missing
from cluster.core.machine.access.preconditions import Target
from hooks.configuration.definition import GROUP_PREFIX
from hooks.replicated import registrations, worker_hooks
from hooks.replicated.handler_groups import WEBHOOK_PREFIX
from pubsub import log
from pubsub.consumer_groups import replays
from tremula.events.addressing import resolve
from tremula.events.topics import pattern_covers
from tremula.protocol import prefix_range
from tremula.requests import REQUESTS, Request
from tremula.values.arguments import is_count

MANAGE: Final = "handlers.manage"


def need_to_deploy(name: str) -> Need:
    return Need(MANAGE, name, alternative="handlers")


def is_granted_by_name(grants: Grants | None, name: str) -> bool:
    """Return whether `handlers.manage` covers a name, as opposed to a wider grant."""
    is_covered = any(each.covers(Need(MANAGE, name)) for each in _name_grants(grants or ()))
    return is_covered and not name.startswith(WEBHOOK_PREFIX)


def _name_grants(grants: Grants) -> Grants:
    return [each for each in grants if each.action == MANAGE]


def readable_prefixes(pattern: str, grants: Grants | None) -> tuple[str, ...]:
    """Return the key prefixes to which grants narrow a hook on changes of keys, if they do."""
    if grants is None or not pattern_covers("hooks.kv.>", pattern):
        return ()
    prefixes = {each.scope for each in grants if each.action == "keys.read"}
    reads_all = first_missing(grants, [Need("keys.read", "", "")]) is None
    return () if reads_all else tuple(sorted(prefixes))


def needs_for_input(pattern: str, key_prefixes: Sequence[str]) -> Needs:
    """Return the needs for reading what a worker's hook gets."""
    if key_prefixes:
        return [Need("keys.read", *prefix_range(prefix)) for prefix in key_prefixes]
    return needs_for_pattern(pattern, is_redacted=True)


def own_handlers(grants: Grants, connection: apsw.Connection) -> list[str]:
    """Return the handlers that `handlers.manage` lets a caller operate, in order."""
    names = (name for name in worker_hooks.owners(connection) if is_granted_by_name(grants, name))
    return [name for name in names if not first_missing(grants, _needs_for_own(name, connection))]


def _needs_for_own(name: str, connection: apsw.Connection) -> Needs:
    yield Need(MANAGE, name)
    if (found := worker_hooks.find(connection, name)) is not None:
        yield from concealed(needs_for_input(found.pattern, found.key_prefixes))


def _needs_as_deployer(
    row: Request, args: Args, grants: Grants, connection: apsw.Connection
) -> list[Need] | None:
    """Return the needs of a request about the caller's own handlers, and None for any other."""
    if not _name_grants(grants):
        return None
    rule = _RULES[row.for_deployer]
    if (name := rule.handler(args)) is None:  # the request's function lists only `own_handlers`
        return [*rule.needs(args, connection)]
    if not name or not is_granted_by_name(grants, as_text(name)):
        return None
    is_deployed = worker_hooks.find(connection, name) is not None
    if not is_deployed and (row.changes_state or registrations.find(connection, name)):
        return None
    return [*_needs_for_own(name, connection), *rule.needs(args, connection)]


def _targets(rule: _Rule, args: Args, grants: Grants) -> list[Target]:
    """Let apply verify that the handler is still the one that the caller may operate."""
    if first_missing(grants, [Need("handlers")]) is None:
        return []
    name = rule.handler(args)
    return [("worker_hook", [name])] if name and is_granted_by_name(grants, name) else []


def _needs_for_revision(revision: Any, connection: apsw.Connection, if_gone: Needs = ()) -> Needs:
    """Return the needs for reading an event, or the original of a redelivery."""
    event = log.event_at(connection, revision) if is_count(revision) else None
    if event is None:
        return if_gone
    resolved = resolve(event, partial(log.event_at, connection))
    return concealed(needs_for_event(event if resolved is None else resolved.event))


def _history(history: Row, request: Redacting) -> Row:
    """Hide the error, output and key of each attempt whose event the caller may not read."""

    def redacted(attempt: Row) -> Row:
        is_shown = not (attempt["error"] or attempt["output"] or attempt["key"]) or request.allows(
            _needs_for_revision(attempt["revision"], request.connection, if_gone=ALL_DATA)
        )
        return attempt if is_shown else without(attempt, "error", "output", "key")

    return {**history, "attempts": [*map(redacted, history["attempts"])]}


def _named(args: Args) -> str:
    return as_text(args.handler)


def _of_group(args: Args) -> str:
    """Return the handler whose consumer group the request names, or "" for any other group."""
    group = as_text(args.group)
    is_shared = group.startswith(GROUP_PREFIX) and "@" not in group  # not that of one node
    return group.removeprefix(GROUP_PREFIX) if is_shared else ""


def _event(args: Args, connection: apsw.Connection) -> Needs:
    """Require read access to the event that the request names."""
    return _needs_for_revision(args.revision, connection)


def _explained(args: Args, connection: apsw.Connection) -> Needs:
    """Require read access to the event that `hooks.explain` is asked about."""
    return _needs_for_revision(args.question.get("revision"), connection)


def _edit(args: Args, connection: apsw.Connection) -> Needs:
    """Require the permissions for replacing the payload of a dead letter."""
    yield from needs_for_editing(args.group, args.revision, connection)
    yield from needs_for_content_type(args.content_type)


def _replayed(args: Args, connection: apsw.Connection) -> Needs:
    """Require read access to the events that a replay selects.

    A replay selects and counts all events of the pattern, whatever the hook's key prefixes.
    """
    found = worker_hooks.find(connection, _of_group(args))
    key = (args.options or {}).get("key")
    if found is None or (key is None and not found.key_prefixes):
        return ()
    if found.key_prefixes:
        return needs_for_input(found.pattern, [as_text(key or "")])
    return needs_for_pattern(found.pattern, is_redacted=False)  # the key may be a redacted one


def _needs_for_own_replay(
    row: Request, args: Args, grants: Grants, connection: apsw.Connection
) -> list[Need] | None:
    """A caller may follow and cancel the replays that it could have started."""
    found = next((each for each in replays.listing(connection) if each["id"] == args.id), None)
    if found is None:
        return None
    started = named("replay.start", [found["group"], None, None, {"key": found["key"]}])
    return _needs_as_deployer(REQUESTS["replay.start"], started, grants, connection)


def _needs_as_reader(
    row: Request, args: Args, grants: Grants, connection: apsw.Connection
) -> list[Need] | None:
    """Allow `hooks.story` for a reader of any topic or queue. That request checks each item."""
    actions = {each.action for grant in grants for each in grant.all}
    return [] if actions & {"topics.read", "jobs.read"} else None


def _call(args: Args, connection: apsw.Connection) -> Needs:
    """Require `topics.call` for the topic of a call, or for all topics if it has none."""
    yield Need("topics.call", ALL_TOPICS if args.topic is None else as_text(args.topic))


def _timers(args: Args, connection: apsw.Connection) -> Needs:
    return needs_for_group_pattern(GROUP_PREFIX + as_text(args.handler), connection)


class _Rule(NamedTuple):
    handler: Callable[[Args], str | None]  # the one that the request is about; None means all
    needs: Callable[[Args, apsw.Connection], Needs] = lambda args, connection: ()


_RULES: Final = {
    "handlers listed": _Rule(lambda args: None),
    "handler or all": _Rule(lambda args: args.handler),
    "handler": _Rule(_named),
    "handler and event": _Rule(_named, _event),
    "handlers explained": _Rule(lambda args: args.question.get("handler"), _explained),
    "group": _Rule(_of_group),  # each dead letter is redacted when it is read or delivered
    "group and event": _Rule(_of_group, _event),
    "group and edit": _Rule(_of_group, _edit),
    "group and replay": _Rule(_of_group, _replayed),
}

# `needs` are usual permissions, and `owner_rules` the alternatives to them. `targets` names the
# state that apply verifies again, and `redactions` hide parts of a result.
RULES: Final = AccessRules(
    needs={"topics.call": _call, "timers()": _timers},
    owner_rules={
        **dict.fromkeys(_RULES, _needs_as_deployer),
        "replay": _needs_for_own_replay,
        "reader": _needs_as_reader,
    },
    targets={name: partial(_targets, rule) for name, rule in _RULES.items()},
    redactions={"history": _history},
)
