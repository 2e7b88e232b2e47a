"""The replicated veto rules and their statistics.

    veto.define [rule]                            create or change a rule by request
    veto.remove [name]                            remove such a rule
    veto.enable [name], veto.disable [name]       switch any rule, even one from a file
    veto.declare [node, rules]                    declare all rules in one node's file
    veto.refuse [rule, operation, about, reason]  end a request that a rule rejected

A veto rule checks writes, and may refuse them. Each node's file and the API are *sources* that may
define it, but the active rule is the same on every node. The most recently submitted definition
becomes active, unless its `version` is lower than the active one's. A node that restarts with
unchanged rules changes nothing. When no source has the active definition any more, the remaining
one with the highest version replaces it. If none remains, the rule is deleted.

Pure code, no I/O. Operations (first argument `apply`) never raise for bad input. Reads (first
argument `connection`) can be called from anywhere.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks.limits import VETO_BYTES_MAX, VETO_EVENT_INTERVAL_MS, VETO_REASON_BYTES_MAX, VETOES_MAX
from hooks.vetoes.rule import (
    COVERS_HANDLERS_SINCE,
    DEFINING_FIELDS,
    LOCAL_TYPES,
    Mode,
    Rule,
    rule_of,
)
from pubsub.apply import Apply
from tremula.events.event import VETO_CHANGED, VETO_REFUSED
from tremula.events.topics import did_you_mean, validate_name
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS veto_state(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    version INTEGER NOT NULL         -- incremented on every change to the active rules
) STRICT;
CREATE TABLE IF NOT EXISTS veto_rules(
    name TEXT PRIMARY KEY,
    rule BLOB NOT NULL,              -- the active definition: msgpack map (Rule.as_map)
    version INTEGER NOT NULL,        -- the version in that definition
    enabled INTEGER NOT NULL,
    refused INTEGER NOT NULL,        -- requests rejected since the rule was created
    passed INTEGER NOT NULL,         -- requests that it objected to in mode warn or audit
    last BLOB,                       -- [operation, about, reason, steady_ms] of the last objection
    told_ms INTEGER,                 -- the earliest time for the next event, on the elapsed clock
    untold INTEGER NOT NULL          -- objections since the last event
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS veto_sources(
    name TEXT NOT NULL,
    node TEXT NOT NULL,              -- the node whose file defines it; empty if set by a request
    rule BLOB NOT NULL,              -- that source's definition
    PRIMARY KEY(name, node)
) STRICT, WITHOUT ROWID;
"""

BY_REQUEST: Final = ""
VETOED: Final = "vetoed"
"""The rejection code. The detail is the rule's name, a colon and the reason."""


class ActiveRules(NamedTuple):
    """One version of the active rules."""

    version: int
    rules: tuple[Rule, ...]  # the enabled rules, in evaluation order
    operations: frozenset[str]  # the operations that at least one rule covers
    for_handlers: ActiveRules | None = None  # the rules with `covers_handlers`, if there are any


class Objection(NamedTuple):
    """A rule's objection to a request."""

    rule: str
    operation: str
    about: str  # the key, the topic, the queue or the member
    reason: str


class LastObjection(NamedTuple):
    """The newest objection of a rule."""

    operation: str
    about: str
    reason: str
    steady_ms: int


class RuleStatus(NamedTuple):
    """A rule with its status and statistics, for listings."""

    rule: Rule
    enabled: bool
    refused: int
    passed: int
    last: LastObjection | None
    nodes: tuple[str, ...]  # the nodes whose files define it, and BY_REQUEST
    differing: tuple[str, ...]  # those whose definition differs from the active one


def load(connection: apsw.Connection) -> ActiveRules | None:
    """Return the active rules, or None if there never were any, so writes can skip the check."""
    version = connection.execute("SELECT version FROM veto_state").get
    if version is None:
        return None
    rows = connection.execute("SELECT rule FROM veto_rules WHERE enabled ORDER BY name")
    rules = sorted((_unpacked(packed) for (packed,) in rows), key=_evaluation_order)
    covering = [rule for rule in rules if rule.covers_handlers]
    return _active(version, rules, _active(version, covering, None) if covering else None)


def _active(version: int, rules: list[Rule], for_handlers: ActiveRules | None) -> ActiveRules:
    operations = frozenset(each for rule in rules for each in rule.operations)
    return ActiveRules(version, tuple(rules), operations, for_handlers)


def listing(connection: apsw.Connection) -> list[RuleStatus]:
    """Return all rules, sorted by name."""
    sources: dict[str, list[tuple[str, bytes]]] = {}
    for name, node, packed in connection.execute("SELECT * FROM veto_sources ORDER BY name, node"):
        sources.setdefault(str(name), []).append((str(node), packed))
    found = []
    for name, packed, _, enabled, refused, passed, last, _, _ in connection.execute(
        "SELECT * FROM veto_rules ORDER BY name"
    ):
        at = sources.get(name, [])
        found.append(
            RuleStatus(
                rule=_unpacked(packed),
                enabled=bool(enabled),
                refused=refused,
                passed=passed,
                last=None if last is None else LastObjection(*msgpack.unpackb(last)),
                nodes=tuple(node for node, _ in at),
                differing=tuple(node for node, other in at if other != packed),
            )
        )
    return found


def declared(connection: apsw.Connection, node: str) -> list[dict[str, Any]]:
    """Return the rules that a node has declared from its file, sorted by name."""
    rows = connection.execute("SELECT rule FROM veto_sources WHERE node = ? ORDER BY name", (node,))
    return [msgpack.unpackb(packed) for (packed,) in rows]


# --- operations ---


def define(apply: Apply, table: Any) -> bool | Rejection:
    """Apply `veto.define`, and return whether the active rule changed.

    Rules with code are rejected, because code comes only from configuration files.
    """
    rule = _parse(apply, table)
    if isinstance(rule, str):
        return malformed(f"veto.define: {rule}")
    if rule.type not in DEFINING_FIELDS:
        return malformed("veto.define: a rule with code must be defined in a configuration file")
    if problem := _check_capacity(apply.connection, [rule]):
        return problem
    version = _version(apply.connection, rule.name)
    if version is not None and rule.version < version:
        return Rejection("revision_mismatch", f'version {version} of "{rule.name}" is active')
    return _add_source(apply, BY_REQUEST, rule)


def remove(apply: Apply, name: Any) -> bool | Rejection:
    """Apply `veto.remove` to a rule that was defined by a request."""
    unknown = _reject_if_unknown(apply.connection, name)
    if unknown is not None:
        return unknown
    rows = apply.connection.execute("SELECT node FROM veto_sources WHERE name = ?", (name,))
    nodes = [str(node) for (node,) in rows]
    if BY_REQUEST not in nodes:
        detail = (
            f'"{name}" is defined in the file of {", ".join(sorted(nodes))}: remove it there, or'
        )
        return Rejection("unknown_rule", f"{detail} disable it")
    _remove_source(apply, BY_REQUEST, name)
    _advance_version(apply)
    return True


def enable(apply: Apply, name: Any) -> bool | Rejection:
    """Apply `veto.enable`, and return whether that changed anything."""
    return _set_enabled(apply, name, True)


def disable(apply: Apply, name: Any) -> bool | Rejection:
    """Apply `veto.disable`. The rule is not evaluated until it is enabled again."""
    return _set_enabled(apply, name, False)


def declare(apply: Apply, node: Any, tables: Any) -> list[str] | Rejection:
    """Apply `veto.declare`: replace all rules from a node's configuration file.

    Return the names of the rules for which a different definition is active.
    """
    if problem := validate_name(node, "node"):
        return malformed(problem)
    if tables.__class__ is not list or len(tables) > VETOES_MAX:
        return malformed(f"veto.declare: expected a list of at most {VETOES_MAX} rules")
    rules: dict[str, Rule] = {}
    for table in tables:
        rule = _parse(apply, table)
        if isinstance(rule, str):
            return malformed(f"veto.declare: {rule}")
        if rule.name in rules:
            return malformed(f'veto.declare: two rules are called "{rule.name}"')
        rules[rule.name] = rule
    if rejection := _check_capacity(apply.connection, list(rules.values())):
        return rejection
    rows = apply.connection.execute("SELECT name FROM veto_sources WHERE node = ?", (node,))
    gone = sorted({str(name) for (name,) in rows} - set(rules))
    for name in gone:
        _remove_source(apply, node, name)
    changed = [_add_source(apply, node, rule) for rule in rules.values()]
    if gone and not any(changed):
        _advance_version(apply)
    active = {shown.rule.name: shown for shown in listing(apply.connection)}
    return [name for name in rules if node in active[name].differing]


def forget_node(apply: Apply, node: str) -> None:
    """Drop the rule definitions of a member that was removed."""
    rows = apply.connection.execute("SELECT name FROM veto_sources WHERE node = ?", (node,))
    names = sorted(str(name) for (name,) in rows)
    for name in names:
        _remove_source(apply, node, name)
    if names:
        _advance_version(apply)


def refuse(apply: Apply, rule: Any, operation: Any, about: Any, reason: Any) -> Rejection:
    """Apply `veto.refuse`, which a node proposes in place of a request that a rule rejected.

    The rejection goes through the log, so that a retry of an already applied request gets its
    original result.
    """
    objection = objection_of([rule, operation, about, reason])
    if objection is None:
        return malformed("veto.refuse: expected four strings")
    record_objection(apply, objection, Mode.ENFORCE)
    return Rejection(VETOED, f"{objection.rule}: {objection.reason}")


def objection_of(values: Any) -> Objection | None:
    """Parse an objection from a log entry, or return None if it is malformed."""
    if values.__class__ is not list or len(values) != len(Objection._fields):
        return None
    if not all(each.__class__ is str for each in values):
        return None
    rule, operation, about, reason = values
    return Objection(rule, operation, about, cut(reason))


def record_objections(apply: Apply, objections: Sequence[tuple[str, Objection]]) -> None:
    """Count the objections of rules in warn or audit mode."""
    for mode, objection in objections:
        record_objection(apply, objection, mode)


def record_objection(apply: Apply, objection: Objection, mode: str) -> None:
    """Count an objection and emit a rate-limited event, unless the rule no longer exists."""
    connection = apply.connection
    row = connection.execute(
        "SELECT told_ms, untold FROM veto_rules WHERE name = ?", (objection.rule,)
    ).get
    if row is None:
        return
    next_event_ms, unreported = row
    unreported += 1
    if mode != Mode.AUDIT and (next_event_ms is None or apply.elapsed_ms >= next_event_ms):
        data = (*objection, str(mode), unreported)
        apply.emit(VETO_REFUSED, None, data, apply.meta)
        next_event_ms, unreported = apply.elapsed_ms + VETO_EVENT_INTERVAL_MS, 0
    column = "refused" if mode == Mode.ENFORCE else "passed"
    last = msgpack.packb((*objection[1:], apply.steady_ms))
    connection.execute(
        f"UPDATE veto_rules SET {column} = {column} + 1, last = ?, told_ms = ?, untold = ?"
        " WHERE name = ?",
        (last, next_event_ms, unreported, objection.rule),
    )


def cut(reason: str) -> str:
    """Truncate a reason to its size limit."""
    encoded = reason.encode(errors="replace")
    return encoded[:VETO_REASON_BYTES_MAX].decode(errors="ignore")


def _parse(apply: Apply, table: Any) -> Rule | str:
    rule = rule_of(table)
    is_too_new = apply.version < COVERS_HANDLERS_SINCE
    if is_too_new and isinstance(rule, Rule) and "covers_handlers" in table:
        return 'a veto rule has no "covers_handlers"'  # the response in older entries
    return rule


def _packed(rule: Rule) -> bytes:
    return bytes(msgpack.packb(rule.as_map()))


@lru_cache(2 * VETOES_MAX)  # every change reloads all rules
def _unpacked(packed: bytes) -> Rule:
    rule = rule_of(msgpack.unpackb(packed))
    assert isinstance(rule, Rule), "it was one when it was taken"
    return rule


def _evaluation_order(rule: Rule) -> tuple[bool, int, bool]:
    """Return the sort key: transforms first, then by priority, then local rules before code."""
    return not rule.transform, rule.priority, rule.type not in LOCAL_TYPES


def _add_source(apply: Apply, node: str, rule: Rule) -> bool:
    """Record a source's definition, activate it if it is new, and return whether it was."""
    connection, packed = apply.connection, _packed(rule)
    before = connection.execute(
        "SELECT rule FROM veto_sources WHERE name = ? AND node = ?", (rule.name, node)
    ).get
    if before == packed:
        return False
    connection.execute(
        "INSERT OR REPLACE INTO veto_sources VALUES(?, ?, ?)", (rule.name, node, packed)
    )
    version = _version(connection, rule.name)
    if version is None:
        connection.execute(
            "INSERT INTO veto_rules VALUES(?, ?, ?, 1, 0, 0, NULL, NULL, 0)",
            (rule.name, packed, rule.version),
        )
    elif rule.version < version or _active_rule(connection, rule.name) == packed:
        return False
    else:
        _activate(connection, rule)
    _emit_change(apply, rule.name, "set", node)
    _advance_version(apply)
    return True


def _remove_source(apply: Apply, node: str, name: str) -> None:
    """Remove a source's definition of a rule.

    If no source has the active definition any more, activate the remaining one with the highest
    version, or delete the rule if none remains.
    """
    connection = apply.connection
    connection.execute("DELETE FROM veto_sources WHERE name = ? AND node = ?", (name, node))
    left: list[Any] = connection.execute(
        "SELECT rule, node FROM veto_sources WHERE name = ? ORDER BY node", (name,)
    ).fetchall()
    if not left:
        connection.execute("DELETE FROM veto_rules WHERE name = ?", (name,))
        _emit_change(apply, name, "removed", node)
    elif _active_rule(connection, name) not in [packed for packed, _ in left]:
        newest, source = max(left, key=lambda each: _unpacked(each[0]).version)
        _activate(connection, _unpacked(newest))
        _emit_change(apply, name, "set", str(source))


def _activate(connection: apsw.Connection, rule: Rule) -> None:
    connection.execute(
        "UPDATE veto_rules SET rule = ?, version = ? WHERE name = ?",
        (_packed(rule), rule.version, rule.name),
    )


def _set_enabled(apply: Apply, name: Any, enabled: bool) -> bool | Rejection:
    unknown = _reject_if_unknown(apply.connection, name)
    if unknown is not None:
        return unknown
    was = apply.connection.execute("SELECT enabled FROM veto_rules WHERE name = ?", (name,)).get
    if bool(was) == enabled:
        return False
    apply.connection.execute(
        "UPDATE veto_rules SET enabled = ? WHERE name = ?", (int(enabled), name)
    )
    _emit_change(apply, name, "enabled" if enabled else "disabled", BY_REQUEST)
    _advance_version(apply)
    return True


def _reject_if_unknown(connection: apsw.Connection, name: Any) -> Rejection | None:
    names = [str(known) for (known,) in connection.execute("SELECT name FROM veto_rules")]
    if name in names:
        return None
    if name.__class__ is not str:
        return malformed("expected the name of a veto rule")
    detail = f'there is no veto rule "{cut(name)}"{did_you_mean(name, sorted(names))}'
    return Rejection("unknown_rule", detail)


def _check_capacity(connection: apsw.Connection, rules: Sequence[Rule]) -> Rejection | None:
    if any(len(_packed(rule)) > VETO_BYTES_MAX for rule in rules):
        return Rejection("limit_exceeded", f"a veto rule has at most {VETO_BYTES_MAX} bytes")
    names = {str(name) for (name,) in connection.execute("SELECT name FROM veto_rules")}
    if len(names | {rule.name for rule in rules}) > VETOES_MAX:
        return Rejection("limit_exceeded", f"a cluster has at most {VETOES_MAX} veto rules")
    return None


def _version(connection: apsw.Connection, name: str) -> int | None:
    found = connection.execute("SELECT version FROM veto_rules WHERE name = ?", (name,)).get
    return None if found is None else int(found)


def _active_rule(connection: apsw.Connection, name: str) -> object:
    return connection.execute("SELECT rule FROM veto_rules WHERE name = ?", (name,)).get


def _emit_change(apply: Apply, name: str, change: str, node: str) -> None:
    apply.emit(VETO_CHANGED, None, (name, change, node or None), apply.meta)


def _advance_version(apply: Apply) -> None:
    """Increment the version, so that the rules are reloaded and earlier verdicts are outdated."""
    apply.connection.execute(
        "INSERT INTO veto_state VALUES(0, 1) ON CONFLICT(id) DO UPDATE SET version = version + 1"
    )
