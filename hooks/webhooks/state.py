"""The replicated webhooks that were created through the API. Each runs as a handler.

    webhook.add | webhook.change | webhook.rekey
        [id, node, policy, definition, contents, is_verified | nil]   -> its version
        `webhook.add` has `is_by_owner` as a last, optional argument.
    webhook.verified [id, version]                                    -> whether it changed
    webhook.delete [id]                                               -> true

The id is the handler's name, and is not reused while any state of the old handler remains.
`definition` has the handler's keys as they were given. `contents` has what would otherwise be in
files, such as secrets, which are stored nowhere else. The handler's group is defined in the same
entry, so that no later event is missed.

A webhook with cluster scope and without `after` runs *on demand*: its group sleeps while it has no
events (`pubsub.consumer_groups.sleeping`), and no node knows of it then. Any other is *resident*,
like a handler from a file.

Pure code that never raises for bad input.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks import authors
from hooks.configuration.definition import group_name
from hooks.configuration.terms import Scope
from hooks.limits import (
    HOOKS_MAX,
    OPERATOR_WEBHOOKS_RESERVED,
    OWNER_WEBHOOKS_MAX,
    POLICY_DEPTH_MAX,
    RESIDENT_WEBHOOKS_MAX,
    WEBHOOK_BYTES_MAX,
    WEBHOOK_SECRETS_BYTES_MAX,
    WEBHOOK_SECRETS_MAX,
    WEBHOOKS_MAX,
)
from hooks.replicated import (
    attempt_log,
    handler_groups,
    long_waits,
    owners,
    registering,
    registrations,
    switches,
)
from hooks.replicated.handler_groups import WEBHOOK_PREFIX
from hooks.replicated.registration_report import is_plain, parse
from hooks.replicated.registrations import ON_DEMAND, RESIDENT_SQL
from pubsub import groups
from pubsub.apply import Apply
from pubsub.consumer_groups import sleeping
from pubsub.group_state import group_settings
from pubsub.group_state.group_tables import load_group
from tremula.events.event import expand_meta
from tremula.events.topics import did_you_mean, validate_name, validate_owner
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

UNVERIFIED: Final = "the receiver has not shown yet that it knows the secret"
"""The stored reason for which an unverified webhook is disabled."""
IDEMPOTENT_SINCE: Final = 10
"""From this entry version, an identical definition keeps the webhook's version."""
SCOPE_CHANGES_SINCE: Final = 10
"""From this entry version, retention does not wait for the groups of an earlier scope."""

# The table `endpoints` holds the webhooks. Its name is part of the stored format.
SCHEMA: Final = f"""{owners.SCHEMA}
CREATE TABLE IF NOT EXISTS endpoints(
    id TEXT PRIMARY KEY,             -- also the name of its handler
    version INTEGER NOT NULL,        -- incremented on each change
    definition BLOB NOT NULL,        -- msgpack map: keys of a handler
    contents BLOB NOT NULL,          -- msgpack map: by key, [[secret, expiry time | nil], ...]
    is_verified INTEGER,             -- NULL if verification is not required
    created_ms INTEGER NOT NULL,
    actor TEXT                       -- the principal that created it
) STRICT, WITHOUT ROWID;
"""

_TABLES: Final = (
    ("endpoints", "id"), ("hook_nodes", "name"), ("hooks", "name"), ("failing_handlers", "name"),
    ("webhook_owners", "id"),
)  # fmt: skip
_RESIDENT: Final = f"{RESIDENT_SQL} CROSS JOIN endpoints ON id = name"
Contents = Mapping[str, list[tuple[str, int | None]]]


class Verification:
    """The values of `is_verified`, as they are stored and sent."""

    NOT_REQUIRED: Final = None
    PENDING: Final = False
    PASSED: Final = True


class StoredWebhook(NamedTuple):
    """A row of the table."""

    id: str
    version: int
    definition: dict[str, Any]
    contents: dict[str, Any]
    is_verified: bool | None
    created_ms: int
    actor: str | None


def define(
    apply: Apply,
    webhook_id: Any,
    node: Any,
    policy: Any,
    definition: Any,
    contents: Any,
    is_verified: Any = Verification.NOT_REQUIRED,
    is_by_owner: Any = None,
) -> int | Rejection:
    """Add or change a webhook. The policy must have the next version."""
    if problem := id_problem(webhook_id) or validate_name(node, "node"):
        return malformed(problem)
    reported = parse([[policy, True, None]])
    if isinstance(reported, Rejection):
        return reported
    (item,) = reported
    if item.policy is None or item.name != webhook_id:
        return malformed("policy: expected the policy of this webhook's handler")
    is_table = isinstance(definition, dict) and is_plain(definition, POLICY_DEPTH_MAX)
    if not is_table or not _are_contents(contents):
        return malformed("expected a definition and contents")
    if is_verified is not None and type(is_verified) is not bool:
        return malformed("is_verified: expected true, false or nil")
    packed, secrets = msgpack.packb(definition), msgpack.packb(contents)
    if len(packed) > WEBHOOK_BYTES_MAX or len(secrets) > WEBHOOK_SECRETS_BYTES_MAX:
        detail = f"a webhook has at most {WEBHOOK_BYTES_MAX} bytes"
        return Rejection("limit_exceeded", f"{detail}, and {WEBHOOK_SECRETS_BYTES_MAX} of secrets")
    connection = apply.connection
    known = find(connection, webhook_id)
    if refused := _refusal(connection, webhook_id, known, item.policy["version"]):
        return refused
    if refused := _over_limit(apply, known, item.policy):
        return refused
    owner = definition.get(owners.KEY)
    if apply.version < owners.SINCE:
        owner = None
    if refused := _owner_refusal(connection, webhook_id, owner, is_by_owner=bool(is_by_owner)):
        return refused
    if known is not None and _is_unchanged(apply, known, definition, contents, is_verified):
        authors.record(apply, authors.WEBHOOK, webhook_id)  # the caller confirms it
        return known.version
    own_groups, used_before = ([], {}) if known is None else _groups_and_usage(apply, webhook_id)
    was_resident = known is not None and registrations.concerns_residents(connection, webhook_id)
    _, version, verdict, reason = registering.register_handler(apply, node, item, own_groups)
    if verdict == registrations.KEPT:
        return Rejection("definition_conflict", str(reason))
    if item.policy["scope"] != Scope.NODE and (refused := _define_group(apply, item.policy)):
        return refused
    _set_residence(apply, webhook_id, item.policy)
    handler_groups.settle(apply, used_before)
    created_ms, actor = (
        (apply.wall_ms, expand_meta(apply.meta)[0])
        if known is None
        else (known.created_ms, known.actor)
    )
    connection.execute(
        "INSERT OR REPLACE INTO endpoints VALUES(?, ?, ?, ?, ?, ?, ?)",
        (webhook_id, version, packed, secrets, is_verified, created_ms, actor),
    )
    if owner is not None:
        connection.execute("INSERT OR IGNORE INTO webhook_owners VALUES(?, ?)", (webhook_id, owner))
    # Changes other than a new URL leave the author's receiver in place.
    if known is None or definition.get("url") != known.definition.get("url"):
        authors.record(apply, authors.WEBHOOK, webhook_id)
        long_waits.clear(apply, own_groups)  # the members end the old receiver's pause
    if is_verified is Verification.PENDING:
        switches.disable(apply, webhook_id, UNVERIFIED)
    if was_resident or registrations.concerns_residents(connection, webhook_id):
        registrations.record_change(connection)
    return int(version)


def _is_unchanged(
    apply: Apply, known: StoredWebhook, definition: Any, contents: Any, is_verified: bool | None
) -> bool:
    if apply.version < IDEMPOTENT_SINCE:
        return False
    stored = (known.definition, known.contents, known.is_verified)
    return stored == (definition, contents, is_verified)


def _groups_and_usage(
    apply: Apply, webhook_id: str
) -> tuple[list[str], dict[str, dict[str, bool]]]:
    """Return a webhook's groups of any scope, and their usage for `handler_groups.settle`."""
    if apply.version < SCOPE_CHANGES_SINCE:
        return [group_name(webhook_id)], {}
    own_groups = handler_groups.of_handler(apply.connection, webhook_id)
    return own_groups, {webhook_id: handler_groups.usage(apply.connection, webhook_id, own_groups)}


def migrate(apply: Apply, old_version: int) -> None:
    """Let the existing webhooks run on demand, in the first entry whose version has that, and
    stop retention from waiting for their unused groups."""
    if old_version < sleeping.SINCE <= apply.version:
        connection = apply.connection
        names = [webhook.id for webhook in load_resident(connection)]
        for name, registration in registrations.load(connection, names).items():
            if registration.policy["type"] != registrations.WEBHOOK_TYPE:
                continue  # a handler from a file has replaced it
            _set_residence(apply, name, registration.policy)
            all_used = dict.fromkeys(handler_groups.of_handler(connection, name), True)
            handler_groups.settle(apply, {name: all_used})
            registrations.record_change(connection)


def mark_verified(apply: Apply, webhook_id: Any, version: Any) -> bool | Rejection:
    """Record that the receiver of this version passed verification, and enable the webhook."""
    known = find(apply.connection, webhook_id)
    if known is None:
        return unknown(apply.connection, webhook_id)
    if known.version != version:
        return _changed_rejection(webhook_id)
    if known.is_verified is not Verification.PENDING:
        return False
    apply.connection.execute("UPDATE endpoints SET is_verified = 1 WHERE id = ?", (webhook_id,))
    handler = registrations.find(apply.connection, webhook_id)
    if handler is not None and handler.disabled_reason == UNVERIFIED:
        switches.enable(apply, webhook_id)  # any other reason is an operator's
    return True


def delete(apply: Apply, webhook_id: Any) -> bool | Rejection:
    """Delete a webhook with its secrets, group, dead letters and history."""
    connection = apply.connection
    if find(connection, webhook_id) is None:
        return unknown(connection, webhook_id)
    if registrations.concerns_residents(connection, webhook_id):
        registrations.record_change(connection)
    for group in handler_groups.of_handler(connection, webhook_id):
        if (row := load_group(connection, group)) is not None:
            sleeping.withdraw(apply, row)
        groups.delete_group(apply, group)
    for table, column in _TABLES:
        connection.execute(f"DELETE FROM {table} WHERE {column} = ?", (webhook_id,))
    attempt_log.forget(connection, webhook_id)
    authors.forget(connection, authors.WEBHOOK, webhook_id)
    return True


def find_identical(connection: apsw.Connection, webhook: StoredWebhook) -> str | None:
    """Return the id of another webhook with the same definition, or None."""
    found: str | None = connection.execute(
        "SELECT id FROM endpoints WHERE definition = ? AND id != ? LIMIT 1",
        (msgpack.packb(webhook.definition), webhook.id),
    ).get
    return found


def find(connection: apsw.Connection, webhook_id: Any) -> StoredWebhook | None:
    """Return a webhook, or None."""
    if not isinstance(webhook_id, str):
        return None
    row = connection.execute("SELECT * FROM endpoints WHERE id = ?", (webhook_id,)).fetchone()
    return None if row is None else _from_row(row)


def load(
    connection: apsw.Connection, after: str = "", of_owners: Sequence[str] = ()
) -> Iterator[StoredWebhook]:
    """Yield the webhooks after an id, in order: all of them, or those of some owners."""
    query = "SELECT * FROM endpoints WHERE id > ?1"
    if of_owners:
        query += " AND id IN (SELECT id FROM webhook_owners WHERE owner IN"
        query += " (SELECT value FROM json_each(?2)))"
    bindings = (after, json.dumps(of_owners)) if of_owners else (after,)
    return map(_from_row, connection.execute(f"{query} ORDER BY id", bindings))


def load_resident(connection: apsw.Connection) -> list[StoredWebhook]:
    """Return the webhooks that do not run on demand, ordered by id."""
    rows = connection.execute(f"SELECT endpoints.* FROM {_RESIDENT} ORDER BY name")
    return [_from_row(row) for row in rows]


def ids(
    connection: apsw.Connection, limit: int = -1, after: str = "", search: str = ""
) -> list[str]:
    """Return the ids of the webhooks that contain `search`, in order."""
    query = "SELECT id FROM endpoints WHERE id > ? AND instr(lower(id), lower(?)) ORDER BY id"
    rows = connection.execute(f"{query} LIMIT ?", (after, search, limit))
    return [webhook_id for (webhook_id,) in rows]


def unknown(connection: apsw.Connection, webhook_id: Any) -> Rejection:
    """Return the rejection for a webhook that does not exist."""
    shown = webhook_id if isinstance(webhook_id, str) else "?"
    if registrations.find(connection, shown) is not None:
        detail = f'"{shown}" is defined in a configuration file: change it there'
        return Rejection("unknown_webhook", detail)
    hint = did_you_mean(shown, ids(connection, HOOKS_MAX))
    return Rejection("unknown_webhook", f'there is no webhook "{shown}"{hint}')


def id_problem(webhook_id: Any) -> str | None:
    """Return why an id is invalid, or None."""
    if problem := validate_name(webhook_id, "webhook"):
        return problem
    if not webhook_id.startswith(WEBHOOK_PREFIX) or "." in webhook_id or "@" in webhook_id:
        return f"webhook: an id must start with {WEBHOOK_PREFIX} and contain no dot"
    return None


def _refusal(
    connection: apsw.Connection, webhook_id: str, known: StoredWebhook | None, version: int
) -> Rejection | None:
    if known is not None and version == 1:
        return Rejection("webhook_exists", f'webhook "{webhook_id}" already exists')
    if known is not None:
        return None if version == known.version + 1 else _changed_rejection(webhook_id)
    if registrations.find(connection, webhook_id) is not None:
        detail = f'a configuration file already defines handler "{webhook_id}"'
        return Rejection("webhook_exists", detail)
    return None if version == 1 else unknown(connection, webhook_id)


def _over_limit(
    apply: Apply, known: StoredWebhook | None, policy: Mapping[str, Any]
) -> Rejection | None:
    connection = apply.connection
    query = f"SELECT count(*) FROM {_RESIDENT} WHERE id != ?"
    residents = int(connection.execute(query, (policy["name"],)).get)
    if known is None and residents + sleeping.count(connection) >= WEBHOOKS_MAX:
        return Rejection("limit_exceeded", f"a cluster has at most {WEBHOOKS_MAX} webhooks")
    if residents < RESIDENT_WEBHOOKS_MAX or _runs_on_demand(apply, policy):
        return None
    which = "with `after` or a scope other than cluster"
    if apply.version < sleeping.SINCE:
        which = "until all of its members are upgraded"
    detail = f"a cluster has at most {RESIDENT_WEBHOOKS_MAX} webhooks {which}"
    return Rejection("limit_exceeded", detail)


def _owner_refusal(
    connection: apsw.Connection, webhook_id: str, owner: Any, *, is_by_owner: bool
) -> Rejection | None:
    """An owner never changes, because the history and the dead letters belong to it."""
    if owners.find(connection, webhook_id) not in (None, owner):
        return Rejection("definition_conflict", "owner: cannot be changed; create another webhook")
    if owner is None:
        return None
    if problem := validate_owner(owner):
        return malformed(f"owner: {problem}")
    if owners.namespace_of(webhook_id.removeprefix(WEBHOOK_PREFIX)) not in (None, owner):
        return Rejection("definition_conflict", f'owner: "{webhook_id}" names another owner')
    if is_by_owner and owners.count(connection, owner) >= OWNER_WEBHOOKS_MAX:
        detail = f"an owner can create at most {OWNER_WEBHOOKS_MAX} webhooks: delete one first"
        return Rejection("limit_exceeded", detail)
    if is_by_owner and sleeping.count(connection) >= WEBHOOKS_MAX - OPERATOR_WEBHOOKS_RESERVED:
        return Rejection(
            "limit_exceeded",
            "the remaining webhooks are reserved: only an operator can create them",
        )
    return None


def _runs_on_demand(apply: Apply, policy: Mapping[str, Any]) -> bool:
    if apply.version < sleeping.SINCE:
        return False
    return policy["scope"] == Scope.CLUSTER and not policy.get("after")


def _set_residence(apply: Apply, webhook_id: str, policy: Mapping[str, Any]) -> None:
    """Make a webhook resident or on demand, as its policy requires."""
    if (row := load_group(apply.connection, group_name(webhook_id))) is None:
        return
    # An older entry may have given the group another pattern or mode than its webhook needs.
    is_usual = row.pattern == policy["pattern"] and row.partitions == policy["partitions"]
    is_usual = is_usual and not group_settings.load(apply.connection, row.id).is_competing
    if is_usual and _runs_on_demand(apply, policy):
        query = "UPDATE hooks SET scope = ? WHERE name = ?"
        apply.connection.execute(query, (ON_DEMAND, webhook_id))
        sleeping.enrol(apply, row)
    else:
        sleeping.withdraw(apply, row)


def _changed_rejection(webhook_id: str) -> Rejection:
    detail = f'"{webhook_id}" was changed concurrently: review it and try again'
    return Rejection("webhook_changed", detail)


def _define_group(apply: Apply, policy: Mapping[str, Any]) -> Rejection | None:
    group, pattern = group_name(policy["name"]), policy["pattern"]
    known = load_group(apply.connection, group)
    version = 0 if known is None else known.version + (known.pattern != pattern)
    start = policy.get("start", "latest")
    floor = handler_groups.define(
        apply,
        group,
        pattern,
        policy["partitions"],
        start,
        version,
        may_sleep=_runs_on_demand(apply, policy),
    )
    return floor if isinstance(floor, Rejection) else None


def _are_contents(value: Any) -> bool:
    return isinstance(value, dict) and all(
        isinstance(key, str)
        and isinstance(kept, list | tuple)
        and 0 < len(kept) <= WEBHOOK_SECRETS_MAX
        and all(
            isinstance(each, list | tuple)
            and len(each) == 2
            and isinstance(each[0], str)
            and (each[1] is None or is_count(each[1]))
            for each in kept
        )
        for key, kept in value.items()
    )


def _from_row(row: Any) -> StoredWebhook:
    webhook_id, version, definition, contents, is_verified, created_ms, actor = row
    return StoredWebhook(
        webhook_id,
        version,
        msgpack.unpackb(definition, strict_map_key=False),
        msgpack.unpackb(contents),
        None if is_verified is None else bool(is_verified),
        created_ms,
        actor,
    )
