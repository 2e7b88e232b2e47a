"""A veto rule: its scope, how it is evaluated, and what follows from the result.

A veto rule checks a write before it is committed, and may refuse it. It is stored in the replicated
state as a plain map, so every node uses the same rule regardless of its own configuration file. The
code of a rule (a function, command or URL) is configured on each node and is not replicated. Pure
code, no I/O.
"""

from collections.abc import Callable
from dataclasses import dataclass, fields
from enum import StrEnum
from hashlib import sha256
from typing import Any, Final

from hooks.limits import (
    CONDITION_BYTES_MAX,
    SCHEMA_BYTES_MAX,
    VETO_BUDGET_MS,
    VETO_REASON_BYTES_MAX,
    VETO_TIMEOUT_MS_DEFAULT,
)
from tremula.events.topics import (
    Pattern,
    is_reserved,
    validate_name,
    validate_pattern,
    validate_topic,
)
from tremula.limits.events import NAME_BYTES_MAX
from tremula.protocol import INTERNAL_KEY_PREFIX
from tremula.values.arguments import is_count

CONDITION: Final = "condition"
SUBSCRIBER: Final = "subscriber"
JSON_SCHEMA: Final = "schema"
DEFINING_FIELDS: Final = {CONDITION: "require", JSON_SCHEMA: "schema", SUBSCRIBER: "ask"}
"""The rule types that every node can evaluate, and the field that defines each."""
LOCAL_TYPES: Final = (CONDITION, JSON_SCHEMA)
"""The rule types that a node evaluates itself, without calling other code."""
PREFIX_BYTES_MAX: Final = 1_024  # the same as for a key
PRIORITY_MAX: Final = 1_000
COVERS_HANDLERS_SINCE: Final = 14  # entry version
NO_REASON: Final = f"break-glass requires a reason of 1 to {NAME_BYTES_MAX} bytes"


class Operation(StrEnum):
    """The operations that a rule can reject."""

    PUT = "put"  # writing a key
    DELETE = "delete"
    PUBLISH = "publish"  # publishing to a user topic, immediately or delayed
    RESPOND = "respond"  # replying to a request on a user topic
    JOB = "job"  # submitting a job
    MEMBER = "member"  # adding a cluster member


class Mode(StrEnum):
    """What happens when a rule objects."""

    ENFORCE = "enforce"  # the request is rejected
    WARN = "warn"  # the request proceeds, and an event reports the objection
    AUDIT = "audit"  # the request proceeds, and the objection is counted


class OnFailure(StrEnum):
    """What happens when a rule cannot be evaluated or times out."""

    REFUSE = "refuse"
    ALLOW = "allow"


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """One rule. Each scope field restricts some operations, and None means no restriction."""

    name: str
    operations: tuple[Operation, ...]
    keys: str | None = None  # put, delete: a key prefix
    topics: str | None = None  # publish, respond: a pattern
    queues: str | None = None  # job: the name of the queue
    type: str = CONDITION  # or a handler type
    require: str | None = None  # the condition that must be true (hooks/conditions)
    schema: str | None = None  # the JSON Schema for written data, as JSON (hooks/conditions)
    ask: str | None = None  # the topic of the requests that a subscriber answers
    reason: str | None = None  # returned to the caller; defaults to a description of the check
    mode: Mode = Mode.ENFORCE
    on_failure: OnFailure = OnFailure.REFUSE
    priority: int = 100  # lowest first, as with handlers
    timeout_ms: int = VETO_TIMEOUT_MS_DEFAULT  # for one evaluation
    transform: bool = False  # may rewrite the written data; runs before the other rules
    covers_handlers: bool = False  # also applies to the handlers and jobs that run on nodes
    version: int = 1  # a node with an older version cannot restore it

    @property
    def fixed_reason(self) -> str:
        """The part of a refusal's reason that does not depend on the request. It may be empty."""
        return self.reason or (f"{self.require} is not true" if self.require else "")

    def as_dict(self) -> dict[str, Any]:
        """Return all fields, for display and APIs."""
        return {each.name: _plain(getattr(self, each.name)) for each in fields(self)}

    def as_map(self) -> dict[str, Any]:
        """Return the replicated form: the non-default fields, in declaration order."""
        return {
            key: value
            for key, value in self.as_dict().items()
            if key not in _DEFAULTS or value != _DEFAULTS[key]
        }


QUESTION_HEADER: Final = "veto-about"


def question_header(about: str) -> tuple[str, str]:
    """Return the header by which erasure finds what rules with `ask` have published about a key or
    a topic. It has a hash, because not every key is a valid header."""
    return QUESTION_HEADER, sha256(about.encode()).hexdigest()


def rule_of(table: Any) -> Rule | str:
    """Build a rule from a map, or return why the map is invalid.

    The condition is validated only when it is evaluated. Two releases may disagree about a
    condition, but they must agree on the result of this function.
    """
    if table.__class__ is not dict or not all(key.__class__ is str for key in table):
        return "a veto rule is a map"
    if (key := invalid_key(table)) is not None:
        if key not in _CHECKS:
            return f'a veto rule has no "{key[:64]}"'
        return f"{key} of a veto rule has a wrong type or value"
    if "name" not in table or "operations" not in table:
        return "a veto rule needs a name and operations"
    needed = DEFINING_FIELDS.get(table.get("type", CONDITION))
    given = [key for key in DEFINING_FIELDS.values() if key in table]
    if given != ([] if needed is None else [needed]):
        return "a veto rule needs exactly one of a condition, a schema, subscribers and code"
    built = {key: build(table[key]) for key, build in _BUILDERS.items() if key in table}
    return Rule(**(table | built))


def invalid_key(table: dict[str, Any]) -> str | None:
    """Return the first key of a rule that is unknown or has an invalid value."""
    return next((key for key in table if key not in _CHECKS or not _CHECKS[key](table[key])), None)


class Scope:
    """A rule's compiled scope. It excludes the cluster's internal keys. Hot path."""

    __slots__ = ("_checks",)

    def __init__(self, rule: Rule) -> None:
        prefix = rule.keys or ""
        topics = _anything if rule.topics is None else Pattern(rule.topics).matches
        queues = _anything if rule.queues is None else rule.queues.__eq__

        def keys(key: str) -> bool:
            return key.startswith(prefix) and not key.startswith(INTERNAL_KEY_PREFIX)

        checks: dict[Operation, Callable[[str], bool]] = {
            Operation.PUT: keys,
            Operation.DELETE: keys,
            Operation.PUBLISH: topics,
            Operation.RESPOND: topics,
            Operation.JOB: queues,
            Operation.MEMBER: _anything,
        }
        self._checks = {each.value: checks[each] for each in rule.operations}

    def covers(self, operation: str, subject: str) -> bool:
        """Return whether the rule applies to an operation on a key, topic, queue or member."""
        check = self._checks.get(operation)
        return check is not None and check(subject)


def _anything(subject: str) -> bool:
    return True


def _plain(value: object) -> object:
    if isinstance(value, tuple):
        return [str(each) for each in value]
    return str(value) if isinstance(value, StrEnum) else value


def _is_text(bytes_max: int) -> Callable[[Any], bool]:
    return lambda value: (
        value.__class__ is str and 0 < len(value.encode("utf-8", "replace")) <= (bytes_max)
    )


def _are_operations(value: Any) -> bool:
    return (
        value.__class__ is list
        and 0 < len(value) <= len(Operation)
        and all(each.__class__ is str and each in _OPERATIONS for each in value)
    )


_OPERATIONS: Final = frozenset(map(str, Operation))
_DEFAULTS: Final = {
    each.name: each.default for each in fields(Rule) if each.name not in ("name", "operations")
}
_BUILDERS: Final[dict[str, Callable[[Any], Any]]] = {
    "operations": lambda names: tuple(map(Operation, names)),
    "mode": Mode,
    "on_failure": OnFailure,
}
_CHECKS: Final[dict[str, Callable[[Any], bool]]] = {
    "name": lambda value: validate_name(value, "name") is None and ":" not in value,
    "operations": _are_operations,
    "keys": _is_text(PREFIX_BYTES_MAX),
    "topics": lambda value: validate_pattern(value) is None,
    "queues": lambda value: validate_name(value, "queue") is None,
    "type": _is_text(NAME_BYTES_MAX),
    "require": _is_text(CONDITION_BYTES_MAX),
    "schema": _is_text(SCHEMA_BYTES_MAX),
    "ask": lambda value: validate_topic(value) is None and not is_reserved(value),
    "reason": _is_text(VETO_REASON_BYTES_MAX),
    "mode": lambda value: value.__class__ is str and value in tuple(map(str, Mode)),
    "on_failure": lambda value: value.__class__ is str and value in tuple(map(str, OnFailure)),
    "priority": lambda value: is_count(value) and value <= PRIORITY_MAX,
    "timeout_ms": lambda value: is_count(value, 1) and value <= VETO_BUDGET_MS,
    "transform": lambda value: value.__class__ is bool,
    "covers_handlers": lambda value: value.__class__ is bool,
    "version": lambda value: is_count(value, 1),
}
assert _CHECKS.keys() == {each.name for each in fields(Rule)}
