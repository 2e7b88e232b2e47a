"""Replicated rules, per key prefix, for how much of a written value the event log keeps.

The key-value store always has the whole value. A rule decides what its `hooks.kv.write_committed`
event contains: the value (`full`, the default), its first bytes (`truncated`), its SHA-256 (`hash`)
or only its size (`none`). The longest prefix wins. What is omitted from the log is in no backup of
the log and cannot be recovered later. Operations are deterministic and never raise on bad input.
"""

import codecs
from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Any, Final, NamedTuple, Protocol

import apsw

from tremula.events.event import SYSTEM_SETTINGS_CHANGED, Meta
from tremula.events.topics import did_you_mean
from tremula.limits.events import (
    CAPTURE_BYTES_DEFAULT,
    CAPTURE_BYTES_MAX,
    CAPTURE_PREFIX_BYTES_MAX,
    CAPTURE_RULES_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

FULL: Final = "full"
TRUNCATED: Final = "truncated"
HASH: Final = "hash"
NONE: Final = "none"
MODES: Final = (FULL, TRUNCATED, HASH, NONE)
SETTING: Final = "capture"

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS capture_rules(
    prefix TEXT PRIMARY KEY,
    mode TEXT NOT NULL,
    bytes INTEGER                    -- the size limit in mode "truncated"
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS capture_origin(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    told INTEGER NOT NULL            -- 1 once the rules were set: files are ignored from then on
) STRICT;
"""


class PrefixRule(NamedTuple):
    """The capture mode for all keys that start with `prefix`."""

    prefix: str
    mode: str
    bytes: int | None = None  # the size limit in truncated mode


class Rules:
    """The active rules, indexed so that a put finds its rule in a few lookups."""

    __slots__ = ("_by_prefix", "_lengths")

    def __init__(self, rules: Iterable[PrefixRule]) -> None:
        self._by_prefix = {rule.prefix: rule for rule in rules}
        lengths = dict.fromkeys(map(len, self._by_prefix))
        self._lengths = sorted(lengths, reverse=True)  # the longest prefix wins

    def of(self, key: str) -> PrefixRule | None:
        """Return the rule with the longest prefix of `key`, or None."""
        for length in self._lengths:
            rule = self._by_prefix.get(key[:length])
            if rule is not None:
                return rule
        return None

    def apply(self, key: str, data: tuple[Any, ...]) -> tuple[Any, ...]:
        """Apply the key's rule to a write event's data, which starts with the value. Hot path."""
        rule = self.of(key)
        if rule is None or rule.mode == FULL:
            return data
        value, *others = data
        size = len(value)
        if rule.mode == NONE:
            return (None, *others, (NONE, size, None))
        if rule.mode == HASH:
            return (None, *others, (HASH, size, sha256(value).hexdigest()))
        if size <= (rule.bytes or 0):
            return data
        return (cut(value, rule.bytes or 0), *others, (TRUNCATED, size, sha256(value).hexdigest()))


class CaptureContext(Protocol):
    """The part of the apply context that these operations use. Puts follow its `capture`."""

    connection: apsw.Connection
    meta: Meta | None
    capture: Rules | None

    def emit(self, topic: int | str, key: str | None, data: object, meta: Meta | None) -> int: ...


def load(connection: apsw.Connection) -> Rules | None:
    """Return the active rules, or None if there are none, so that puts can skip the lookup."""
    rules = listing(connection)
    return Rules(rules) if rules else None


def listing(connection: apsw.Connection) -> list[PrefixRule]:
    """Return the rules, sorted by prefix."""
    rows: Iterable[Any] = connection.execute(
        "SELECT prefix, mode, bytes FROM capture_rules ORDER BY prefix"
    )
    return [PrefixRule(*row) for row in rows]


def is_configured(connection: apsw.Connection) -> bool:
    """Return whether rules were ever set. After that, configuration files cannot change them."""
    return connection.execute("SELECT told FROM capture_origin").get is not None


def differing(connection: apsw.Connection, rules: Sequence[PrefixRule]) -> list[str]:
    """Return the prefixes for which a configuration file's `rules` differ from the active ones."""
    known = {rule.prefix: rule for rule in listing(connection)}
    wanted = {rule.prefix: rule for rule in rules}
    prefixes = sorted(known | wanted)
    return [prefix for prefix in prefixes if known.get(prefix) != wanted.get(prefix)]


def cut(value: bytes, bytes_max: int) -> bytes:
    """Truncate a value. Text is cut at a character boundary, so that it stays valid UTF-8."""
    beginning = value[:bytes_max]
    try:
        _, whole = codecs.utf_8_decode(beginning, "strict", False)
    except UnicodeDecodeError:
        return beginning
    return beginning[:whole]


# --- operations ---


def set_rule(
    apply: CaptureContext, prefix: Any, mode: Any, bytes_kept: Any = None
) -> bool | Rejection:
    """`capture.set [prefix, mode, bytes | nil]`: set a prefix's rule. Return whether it changed.

    `bytes` applies only to `truncated`. Events already in the log are not affected.
    """
    problem = rule_problem(prefix, mode, bytes_kept)
    if problem is not None:
        return malformed(problem)
    known = {rule.prefix: rule for rule in listing(apply.connection)}
    if prefix not in known and len(known) >= CAPTURE_RULES_MAX:
        return Rejection(
            "limit_exceeded", f"a cluster has at most {CAPTURE_RULES_MAX} capture rules"
        )
    rule = complete(prefix, mode, bytes_kept)
    _mark_configured(apply.connection)
    if known.get(prefix) == rule:
        return False
    _store(apply, rule)
    return True


def delete_rule(apply: CaptureContext, prefix: Any) -> bool | Rejection:
    """`capture.delete [prefix]`: delete a rule. Its keys fall back to any shorter prefix's rule."""
    known = [rule.prefix for rule in listing(apply.connection)]
    if prefix not in known:
        if not isinstance(prefix, str):
            return malformed("prefix: expected a string")
        detail = f'there is no capture rule for "{prefix}"{did_you_mean(prefix, known)}'
        return Rejection("unknown_rule", detail)
    _mark_configured(apply.connection)
    apply.connection.execute("DELETE FROM capture_rules WHERE prefix = ?", (prefix,))
    _activate_change(apply, PrefixRule(prefix, FULL))
    return True


def seed(apply: CaptureContext, rules: Any) -> list[str] | Rejection:
    """`capture.seed [[[prefix, mode, bytes | nil], ...]]`: propose a node's configured rules.

    They apply only if no rules were ever set. Returns the prefixes whose active rule differs.
    """
    if not isinstance(rules, list | tuple) or len(rules) > CAPTURE_RULES_MAX:
        return malformed(f"expected at most {CAPTURE_RULES_MAX} rules")
    wanted: list[PrefixRule] = []
    for row in rules:
        if not isinstance(row, list | tuple) or len(row) != 3:
            return malformed("a rule is [prefix, mode, bytes | nil]")
        problem = rule_problem(*row)
        if problem is not None:
            return malformed(problem)
        wanted.append(complete(*row))
    if not is_configured(apply.connection) and wanted:
        _mark_configured(apply.connection)
        for rule in wanted:
            _store(apply, rule)
    return differing(apply.connection, wanted)


def rule_problem(prefix: Any, mode: Any, bytes_kept: Any) -> str | None:
    """Return why a rule is invalid, or None."""
    if not isinstance(prefix, str) or len(prefix.encode()) > CAPTURE_PREFIX_BYTES_MAX:
        return f"prefix: expected a string of at most {CAPTURE_PREFIX_BYTES_MAX} bytes"
    if mode not in MODES:
        return f"mode: expected one of {', '.join(MODES)}{did_you_mean(mode, MODES)}"
    if bytes_kept is None:
        return None
    if mode != TRUNCATED:
        return f'bytes: requires mode "{TRUNCATED}"'
    if not is_count(bytes_kept, 1) or bytes_kept > CAPTURE_BYTES_MAX:
        return f"bytes: expected an integer from 1 to {CAPTURE_BYTES_MAX}"
    return None


def complete(prefix: str, mode: str, bytes_kept: int | None) -> PrefixRule:
    """Build a rule, with the default size if `truncated` has none."""
    if mode == TRUNCATED and bytes_kept is None:
        bytes_kept = CAPTURE_BYTES_DEFAULT
    return PrefixRule(prefix, mode, bytes_kept)


def _store(apply: CaptureContext, rule: PrefixRule) -> None:
    apply.connection.execute("INSERT OR REPLACE INTO capture_rules VALUES(?, ?, ?)", rule)
    _activate_change(apply, rule)


def _activate_change(apply: CaptureContext, rule: PrefixRule) -> None:
    """Activate a changed rule, also for later puts in this entry, and emit an event."""
    apply.capture = load(apply.connection)
    actor = apply.meta[0] if apply.meta else None
    value = {"prefix": rule.prefix, "mode": rule.mode, "bytes": rule.bytes}
    apply.emit(SYSTEM_SETTINGS_CHANGED, None, (SETTING, value, actor), apply.meta)


def _mark_configured(connection: apsw.Connection) -> None:
    connection.execute("INSERT OR IGNORE INTO capture_origin VALUES(0, 1)")
