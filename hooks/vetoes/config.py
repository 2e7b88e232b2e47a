"""The `[[hooks.veto]]` tables: from a table to a rule, and the code that this node asks for it.

The code is that of a handler (a function, a command, an address), with the same keys. An attempt
that is final is a refusal; one that failed otherwise has no answer. Deciding code.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from hooks.conditions import condition as conditions
from hooks.conditions.schema import schema_problem
from hooks.conditions.variables import Costly
from hooks.configuration.arrays import parse_array
from hooks.configuration.definition import OWN_KEYS, HandlerDefinition, HandlerType
from hooks.configuration.durations import translate, without_unit
from hooks.configuration.keys import name_problem
from hooks.configuration.parsers import Parser, TableReader, choice, flag, number, text, texts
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
    ASKS,
    CONDITION,
    JSON_SCHEMA,
    PREFIX_BYTES_MAX,
    PRIORITY_MAX,
    SUBSCRIBER,
    Mode,
    OnFailure,
    Operation,
    Rule,
    rule_of,
)
from pubsub.limits import INTEGER_MAX
from pubsub.topics import (
    Pattern,
    closest,
    is_reserved,
    validate_name,
    validate_pattern,
    validate_topic,
)

CODE: Final = (HandlerType.IN_PROCESS, HandlerType.SHELL, HandlerType.WEBHOOK)
REFUSING_EXITS: Final = tuple(range(1, 126))  # from 126 on a shell or a signal speaks
REFUSING_STATUSES: Final = tuple(each for each in range(400, 500) if each not in (408, 425, 429))
_SCOPES: Final[Mapping[str, tuple[Operation, ...]]] = {
    "keys": (Operation.PUT, Operation.DELETE),
    "topics": (Operation.PUBLISH, Operation.RESPOND),
    "queues": (Operation.JOB,),
}
"""The operations that each kind of scope is for; without any named, it is for the first."""
_WITHOUT_VALUE: Final = frozenset((Operation.DELETE, Operation.MEMBER))


@dataclass(frozen=True, slots=True)
class DeclaredVeto:
    """One table: the rule, and the code behind it on this node."""

    rule: Rule
    code: HandlerDefinition | None = None  # None: what every node can ask

    @property
    def name(self) -> str:
        """The rule's."""
        return self.rule.name


def _condition(reader: TableReader, key: str, value: object) -> object:
    found = text(reader, key, value)
    if found is not None and (wrong := conditions.problem(found)):
        reader.problem(key, wrong)
        return None
    return found


def _schema(reader: TableReader, key: str, value: object) -> object:
    """As it is replicated. A file was read before (cluster/config/file.py)."""
    if not isinstance(value, Mapping):
        reader.problem(key, "the JSON Schema itself is expected, a table")
        return None
    try:
        found = json.dumps(value, ensure_ascii=False, separators=(",", ":"), allow_nan=False)
        size = len(found.encode())
    except (TypeError, ValueError, RecursionError) as error:
        reader.problem(key, f"is no JSON: {error}")
        return None
    if size > SCHEMA_BYTES_MAX:
        reader.problem(key, f"has {size:,} bytes as JSON; at most {SCHEMA_BYTES_MAX:,}")
    elif wrong := _quick_schema_problem(found):
        reader.problem(key, wrong)
    else:
        return found
    return None


def _quick_schema_problem(text: str) -> str | None:
    """Check a schema unless that takes too long for the event loop; see `parse_veto`."""
    try:
        return schema_problem(text, inline=True)
    except Costly:
        return None


def _name(reader: TableReader, key: str, value: object) -> object:
    if wrong := name_problem(value, reader.limits.handler_name_bytes_max):
        reader.problem(key, wrong)
        return None
    return value


def _topics(reader: TableReader, key: str, value: object) -> object:
    if wrong := validate_pattern(value):
        reader.problem(key, wrong.removeprefix("pattern: "))
        return None
    if is_reserved(str(value)):
        reader.problem(key, "of the cluster's own events none can be refused")
        return None
    return value


def _topic(reader: TableReader, key: str, value: object) -> object:
    if wrong := validate_topic(value):
        reader.problem(key, wrong.removeprefix("topic: "))
        return None
    return _topics(reader, key, value)


def _short(bytes_max: int) -> Parser:
    def parse(reader: TableReader, key: str, value: object) -> str | None:
        found = text(reader, key, value)
        if found is not None and (size := len(found.encode(errors="replace"))) > bytes_max:
            reader.problem(key, f"has {size:,} bytes; at most {bytes_max:,}")
            return None
        return found

    return parse


def _keys(reader: TableReader, key: str, value: object) -> object:
    found = _short(PREFIX_BYTES_MAX)(reader, key, value)
    if isinstance(found, str) and found.startswith(OWN_KEYS):
        reader.problem(key, f"what clusters note for themselves below {OWN_KEYS} is never refused")
        return None
    return found


def _queue(reader: TableReader, key: str, value: object) -> object:
    found = text(reader, key, value)
    if found is not None and (wrong := validate_name(found, "queue")):
        reader.problem(key, wrong.removeprefix("queue: "))
        return None
    return found


def _operations(reader: TableReader, key: str, value: object) -> object:
    names = texts(reader, key, value)
    for name in names or ():
        if name not in tuple(Operation):
            known = ", ".join(f'"{each}"' for each in Operation)
            reader.problem(key, f'"{name}" is none of {known}', closest(name, tuple(Operation)))
            return None
    if names == ():
        reader.problem(key, "at least one is expected")
    return names


_OF_ALL: Final[Mapping[str, Parser]] = {
    "name": _name,
    "operations": _operations,
    "keys": _keys,
    "topics": _topics,
    "queues": _queue,
    "require": _condition,
    "schema": _schema,
    "ask": _topic,
    "reason": _short(VETO_REASON_BYTES_MAX),
    "mode": choice(tuple(Mode), str),
    "on_failure": choice(tuple(OnFailure), str),
    "priority": number(0, PRIORITY_MAX),
    "timeout_ms": number(1, VETO_BUDGET_MS),
    "transform": flag,
    "version": number(1, INTEGER_MAX),
}
_OF_CODE: Final[Mapping[str, HandlerType]] = {
    key: kind
    for kind in CODE
    for key in kind.settings.parsers()
    if key not in ("final_exit_codes", "final_statuses", "retry_pauses")
}
KEYS: Final = (*_OF_ALL, *_OF_CODE)


def parse_vetoes(
    tables: object, path: Path = ("hooks", "veto"), limits: HookLimits = DEFAULT_LIMITS
) -> tuple[tuple[DeclaredVeto, ...], list[Problem]]:
    """The rules of a file, and everything that is wrong with them."""

    def parse(table: Mapping[str, object], at: Path) -> tuple[DeclaredVeto | None, list[Problem]]:
        declared, problems = parse_veto(table, at, limits)
        if declared and declared.rule.schema and (wrong := schema_problem(declared.rule.schema)):
            return None, [Problem((*at, "schema"), wrong)]
        return declared, problems

    found, problems = parse_array(tables, path, "[[hooks.veto]]", VETOES_MAX, parse)
    return tuple(found), problems


def parse_veto(
    table: Mapping[str, object], path: Path = (), limits: HookLimits = DEFAULT_LIMITS
) -> tuple[DeclaredVeto | None, list[Problem]]:
    """Return one rule, or None and everything that is wrong with it. A schema that is slow to
    compile is not checked here: the caller passes it to `schema_problem` or to the evaluator."""
    table = dict(table)
    written, wrong = translate(table, KEYS)
    reader = TableReader(table, path, limits, written)
    for key, message in wrong.items():
        reader.problem(key, message)
    kind = _kind(reader)
    values: dict[str, Any] = {}
    settings: dict[str, Any] = {}
    for key, value in table.items():
        if key in _OF_ALL:
            if (parsed := _OF_ALL[key](reader, key, value)) is not None:
                values[key] = list(parsed) if isinstance(parsed, tuple) else parsed
        elif key not in _OF_CODE:
            reader.problem(key, "no such key", closest(key, (*KEYS, *without_unit(KEYS))))
        elif kind is None or key not in kind.settings.parsers():
            reader.problem(key, f"only a rule with {_OF_CODE[key].settings.needed} has it")
        elif (parsed := kind.settings.parsers()[key](reader, key, value)) is not None:
            settings[key] = parsed
    _relate(reader, values, kind)
    if kind is not None:
        kind.settings.relate(reader, settings)
        values["type"] = str(kind)
    else:
        asked = (each for each, key in ASKS.items() if key in values)
        values["type"] = next(asked, CONDITION)
    if reader.problems:
        return None, reader.problems
    rule = rule_of(values)
    if isinstance(rule, str):
        key = next((key for key in values if rule.startswith(f"{key} ")), "name")
        return None, [Problem((*path, key), rule)]
    return DeclaredVeto(rule, None if kind is None else _code(rule, kind, settings)), []


def at_folder(declared: DeclaredVeto, folder: str) -> DeclaredVeto:
    """The rule with the relative paths of its code counted from `folder`."""
    code = declared.code
    if code is None or code.settings is None:
        return declared
    return replace(declared, code=replace(code, settings=code.settings.at_folder(folder)))


def _kind(reader: TableReader) -> HandlerType | None:
    """Whose code is asked; None for a condition."""
    asked = [kind for kind in CODE if kind.settings.needed in reader.table]
    ways = [kind.settings.needed for kind in asked]
    ways += [key for key in ASKS.values() if key in reader.table]
    if len(ways) > 1:
        reader.problem(ways[0], f"a rule asks one thing, and not {ways[1]} as well")
    if not ways:
        known = ", ".join(
            [ASKS[JSON_SCHEMA], ASKS[SUBSCRIBER], *(kind.settings.needed for kind in CODE)]
        )
        reader.problem("require", f"is missing: the condition that must be true; or {known}")
    return asked[0] if asked else None


def _relate(reader: TableReader, values: dict[str, Any], kind: HandlerType | None) -> None:
    """What keys demand of each other."""
    if "name" not in reader.table:
        reader.problem("name", "is missing")
    scopes = [key for key in _SCOPES if key in reader.table]
    if "operations" not in reader.table:
        values["operations"] = [str(_SCOPES[key][0]) for key in scopes]
        if not scopes:
            reader.problem("operations", 'is missing, as ["put"]; or keys, topics, queues')
    for key in scopes if "operations" in values else ():
        if not set(_SCOPES[key]) & set(values["operations"]):
            named = " and ".join(_SCOPES[key])
            reader.problem(key, f"is for {named}, which operations does not have")
    if "schema" in reader.table:
        for name in sorted(_WITHOUT_VALUE & set(values.get("operations", ()))):
            reader.problem("operations", f'"{name}" writes nothing that could fit a schema')
    if values.get("transform") and (kind is not HandlerType.IN_PROCESS or "mode" in reader.table):
        reader.problem("transform", "only a function rewrites something, and it has no mode")


def _code(rule: Rule, kind: HandlerType, settings: dict[str, Any]) -> HandlerDefinition:
    """What the runner of this type is given: a handler that is asked once."""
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


assert not ASKS.keys() & set(HandlerType), "a type names who is asked"
