"""Parse `[[hooks.veto]]` into a rule and the code that this node runs to evaluate it.

A veto rule checks writes before they are committed, and may refuse them. Its code is a function, a
command or a URL, configured with the same keys as a handler. A permanent failure of the code is a
refusal; any other failure leaves the rule undecided. Pure code, no I/O.
"""

import json
from collections.abc import Mapping
from dataclasses import MISSING, dataclass, fields
from typing import Any, Final

from hooks.conditions.schema import schema_problem
from hooks.conditions.variables import TooCostly
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.handler_parsers import condition
from hooks.configuration.parsers import (
    array,
    boolean,
    choice,
    handler_name,
    integer,
    resource_name,
    short_string,
    strings,
    user_pattern,
    user_topic,
)
from hooks.configuration.tables import ConfigKey, Parser, TableArray, TableReader, parser
from hooks.configuration.terms import Path, Problem
from hooks.limits import (
    DEFAULT_LIMITS,
    SCHEMA_BYTES_MAX,
    VETO_BUDGET_MS,
    VETO_REASON_BYTES_MAX,
    VETOES_MAX,
    HookLimits,
)
from hooks.vetoes.rule import (
    CONDITION,
    DEFINING_FIELDS,
    PREFIX_BYTES_MAX,
    PRIORITY_MAX,
    Mode,
    OnFailure,
    Operation,
    Rule,
    invalid_key,
    rule_of,
)
from tremula.events.topics import Pattern
from tremula.protocol import INTERNAL_KEY_PREFIX

CODE_TYPES: Final = (HandlerType.IN_PROCESS, HandlerType.SHELL, HandlerType.WEBHOOK)
REFUSING_EXITS: Final = tuple(range(1, 126))  # higher codes come from the shell or a signal
REFUSING_STATUSES: Final = tuple(each for each in range(400, 500) if each not in (408, 425, 429))
_SCOPES: Final[Mapping[str, tuple[Operation, ...]]] = {
    "keys": (Operation.PUT, Operation.DELETE),
    "topics": (Operation.PUBLISH, Operation.RESPOND),
    "queues": (Operation.JOB,),
}
"""The operations that each scope key applies to. The first one is the default."""
_WITHOUT_VALUE: Final = frozenset((Operation.DELETE, Operation.MEMBER))


@dataclass(frozen=True, slots=True)
class DeclaredVeto:
    """A rule from a file, and its code on this node."""

    rule: Rule
    code: HandlerDefinition | None = None  # None if every node can evaluate the rule without code

    @property
    def name(self) -> str:
        """The name of the rule."""
        return self.rule.name


@parser("path or table")
def _schema(value: object, reader: TableReader) -> str:
    """Return the schema as compact JSON. `cluster.core.config.file` has already read a schema
    file."""
    if not isinstance(value, Mapping):
        raise ValueError("expected the JSON Schema itself, as a table")
    try:
        text = json.dumps(value, ensure_ascii=False, separators=(",", ":"), allow_nan=False)
        size = len(text.encode())
    except (TypeError, ValueError, RecursionError) as error:
        raise ValueError(f"is not valid JSON: {error}") from None
    if size > SCHEMA_BYTES_MAX:
        raise ValueError(f"has {size:,} bytes as JSON; the limit is {SCHEMA_BYTES_MAX:,}")
    return text


def _quick_schema_problem(text: str) -> str | None:
    """Check a schema unless that takes too long for the event loop; see `parse_veto`."""
    try:
        return schema_problem(text, inline=True)
    except TooCostly:
        return None


def _prefix_problem(prefix: str) -> str | None:
    if prefix.startswith(INTERNAL_KEY_PREFIX):
        return f"keys below {INTERNAL_KEY_PREFIX} are internal and cannot be vetoed"
    return None


def _operations_problem(operations: tuple[str, ...]) -> str | None:
    return None if operations else "expected at least one operation"


_operations: Final = array(choice(map(str, Operation)), strings).checked(_operations_problem)
_RULE_KEYS: Final[Mapping[str, tuple[Parser, str]]] = {
    "name": (handler_name, "The unique name of the rule. Callers see it."),
    "operations": (
        _operations.then(list)._replace(type="array of strings"),
        "The operations to check: `put`, `delete`, `publish`, `respond`, `job`, `member`. The"
        " default is `put` with `keys`, `publish` with `topics` and `job` with `queues`.",
    ),
    "keys": (
        short_string(PREFIX_BYTES_MAX).checked(_prefix_problem),
        "For `put` and `delete`: check only keys with this prefix.",
    ),
    "topics": (user_pattern, "For `publish` and `respond`: check only topics with this pattern."),
    "queues": (resource_name, "For `job`: check only this queue."),
    "require": (condition, "A CEL condition that must be true."),
    "schema": (_schema.checked(_quick_schema_problem), "A JSON Schema that values must match."),
    "ask": (user_topic, "Send a request to this topic. A non-empty reply is a refusal."),
    "reason": (
        short_string(VETO_REASON_BYTES_MAX),
        "The message for the caller; by default the condition.",
    ),
    "mode": (
        choice(map(str, Mode)),
        "`warn` allows the operation and emits an event. `audit` allows it and counts it.",
    ),
    "on_failure": (choice(map(str, OnFailure)), "The outcome if the rule cannot be evaluated."),
    "priority": (integer(0, PRIORITY_MAX), "The rule with the lowest number is evaluated first."),
    "timeout_ms": (integer(1, VETO_BUDGET_MS), "The time limit for one call of the rule's code."),
    "transform": (boolean, "Allow the rule's Python function to rewrite what is written."),
    "covers_handlers": (
        boolean,
        "Also check the writes of handlers and jobs that run on the nodes.",
    ),
    "version": (integer(1), "A file with a lower version does not replace the rule."),
}
_DEFAULTS: Final = {each.name: each.default for each in fields(Rule)} | {"operations": None}
_TYPE_OF_KEY: Final[Mapping[str, HandlerType]] = {
    key: kind
    for kind in CODE_TYPES
    for key in kind.settings.declared_keys()
    if key not in ("final_exit_codes", "final_statuses", "retry_pauses", "backoff_max_ms")
}
KEYS: Final[Mapping[str, ConfigKey]] = {
    **{name: ConfigKey(*declared, _DEFAULTS[name]) for name, declared in _RULE_KEYS.items()},
    **{name: kind.settings.declared_keys()[name] for name, kind in _TYPE_OF_KEY.items()},
}
assert KEYS["name"].default is MISSING, "a rule must have a name"


def parse_veto(
    table: Mapping[str, object],
    path: Path = (),
    limits: HookLimits = DEFAULT_LIMITS,
    *,
    is_protocol: bool = False,
) -> tuple[DeclaredVeto | None, list[Problem]]:
    """Return one rule, or None and everything that is wrong with it. A schema that is slow to
    compile is not checked here: the caller passes it to `schema_problem` or to the evaluator."""
    reader = TableReader(table, KEYS, path, limits, is_protocol=is_protocol)
    kind = _find_code_type(reader)
    _check_combinations(reader, kind)
    if reader.problems:
        return None, reader.problems
    values = {key: value for key, value in reader.values.items() if key in _RULE_KEYS}
    settings = {key: value for key, value in reader.values.items() if key in _TYPE_OF_KEY}
    rule_type = kind or next(
        (each for each, key in DEFINING_FIELDS.items() if key in values), CONDITION
    )
    rule = rule_of(values | {"type": str(rule_type)})
    if isinstance(rule, str):
        return None, [Problem((*path, invalid_key(values) or "name"), rule)]
    return DeclaredVeto(rule, None if kind is None else _build_handler(rule, kind, settings)), []


VETOES: Final = TableArray("[[hooks.veto]]", KEYS, parse_veto, lambda limits: VETOES_MAX)


def _find_code_type(reader: TableReader) -> HandlerType | None:
    """Return the handler type of the rule's code, or None if the rule has no code."""
    code_keys = [kind.settings.required_key for kind in CODE_TYPES]
    given = [key for key in (*code_keys, *DEFINING_FIELDS.values()) if key in reader.table]
    if len(given) > 1:
        reader.problem(given[0], f"cannot be combined with {given[1]}: a rule has only one check")
    if not given:
        reader.problem(
            "require", f"set one of {', '.join((*DEFINING_FIELDS.values(), *code_keys))}"
        )
    return next((kind for kind in CODE_TYPES if kind.settings.required_key in given), None)


def _check_combinations(reader: TableReader, kind: HandlerType | None) -> None:
    """Report keys that contradict each other, and add the default operations."""
    table, values = reader.table, reader.values
    for key, owner in _TYPE_OF_KEY.items():
        if key in table and owner is not kind:
            reader.problem(key, f"is only valid in a rule with {owner.settings.required_key}")
    scopes = [key for key in _SCOPES if key in table]
    if "operations" not in table:
        values["operations"] = [str(_SCOPES[key][0]) for key in scopes]
        if not scopes:
            reader.problem("operations", "set operations, keys, topics or queues")
    for key in scopes if "operations" in values else ():
        if not set(_SCOPES[key]) & set(values["operations"]):
            reader.problem(key, f"has no effect unless operations has {' or '.join(_SCOPES[key])}")
    if "schema" in table:
        for name in sorted(_WITHOUT_VALUE & set(values.get("operations", ()))):
            reader.problem("operations", f'"{name}" writes no value that a schema could check')
    if values.get("transform") and (kind is not HandlerType.IN_PROCESS or "mode" in table):
        reader.problem("transform", "requires handler_id, and cannot be combined with mode")
    if kind is not None:
        kind.settings.check(reader)


def _build_handler(rule: Rule, kind: HandlerType, settings: dict[str, Any]) -> HandlerDefinition:
    """Wrap the rule's code as a handler without retries, for the runner of its type."""
    if kind is HandlerType.SHELL:
        settings["final_exit_codes"] = REFUSING_EXITS
    elif kind is HandlerType.WEBHOOK:
        settings |= {"final_statuses": REFUSING_STATUSES, "retry_pauses": ()}
    return HandlerDefinition(
        name=rule.name,
        pattern=Pattern(">"),
        type=kind,
        timeout_ms=rule.timeout_ms,
        retry_count=0,
        settings=kind.settings(**settings),
    )


assert not DEFINING_FIELDS.keys() & set(HandlerType), (
    "rule types and handler types share one namespace"
)
