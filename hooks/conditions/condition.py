"""Conditions: whether a handler is for an event, by an expression over what the event says.

    event.topic == "hooks.kv.write_committed" && data.key.startsWith("orders/") && json.total > 100

The language is CEL, the Common Expression Language, evaluated by a library (docs/adr/0016); which
part of it is taken, and why that part cannot take long, is in `hooks.conditions.clauses`. An
expression sees nothing but the event: no clock, no state, no other event. So a condition says the
same of an event on every node and at any time, and whoever explains a delivery can ask again.

A condition that cannot be evaluated for an event is neither true nor false, and says so
(`ConditionFailed`). It is asked clause by clause: one that is false decides, whatever the others
would have failed with, and JSON is not read for events that an earlier clause has ruled out.
Deciding code.
"""

import re
import sys
from functools import lru_cache
from importlib import import_module
from math import inf
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from hooks.conditions.clauses import (
    FUNCTIONS,
    METHODS,
    REGEX_COST,
    TYPES,
    VARIABLES,
    Clause,
    Read,
    clauses_of,
)
from hooks.conditions.comparison import comparison
from hooks.conditions.expression import ExpressionError
from hooks.conditions.patterns import matches, regex_weight, without_case_folding
from hooks.conditions.variables import INLINE_COST_MAX, Costly, Facts, Unknown
from hooks.delivery import Delivery
from hooks.limits import (
    CONDITION_BYTES_MAX,
    CONDITION_COST_MAX,
    CONDITION_ERROR_BYTES_MAX,
    CONDITIONS_KEPT_MAX,
    REGEX_WEIGHT_MAX,
)

if TYPE_CHECKING:
    import cel

_PLACE: Final = re.compile(r"ERROR: <input>:\d+:(\d+): (.*)")
_NO_OVERLOAD: Final = "No such overload"
_UNDEFINED: Final = "Undefined variable or function: '"
_OUR_MATCHES: Final = "Matches"  # replaces the library's `matches`; a condition cannot name it
_STRING_SCAN_DISCOUNT: Final = 16  # comparing or searching strings takes below 1 ns per unit


class ConditionFailed(NamedTuple):
    """A condition could not be evaluated for an event: neither a match nor none."""

    text: str


class Condition:
    """One condition, ready to be asked, by any thread. ValueError for what `problem` tells of."""

    def __init__(self, text: str) -> None:
        self.text = text
        self._clauses = [_Compiled(clause) for clause in clauses_of(text, _regex)]
        if not any(each.clause.reads or each.clause.is_slow_to_compile for each in self._clauses):
            # A constant: what is wrong with it is known now, and would be so for every event.
            found = self._decide(Facts(None))
            if isinstance(found, ConditionFailed):
                raise ExpressionError(found.text)

    def decide(self, delivery: Delivery, inline: bool = False) -> bool | ConditionFailed:
        """Evaluate the condition for an event. Raises only Costly, and only with `inline`."""
        return self._decide(Facts(delivery, inline))

    def _decide(self, facts: Facts) -> bool | ConditionFailed:
        failed: ConditionFailed | None = None
        for compiled in self._clauses:
            found = compiled.ask(facts)
            if found is False:
                return False
            if failed is None and isinstance(found, ConditionFailed):
                failed = found
                if len(self._clauses) > 1:
                    failed = ConditionFailed(short(f"{found.text} (in: {compiled.clause.text})"))
        return True if failed is None else failed

    def clauses(self, delivery: Delivery, inline: bool = False) -> list[tuple[str, bool | str]]:
        """What each of the parts that `&&` joins says: true, false or the text of its error."""
        facts = Facts(delivery, inline)
        answers = [(compiled.clause.text, compiled.ask(facts)) for compiled in self._clauses]
        return [
            (text, found.text if isinstance(found, ConditionFailed) else found)
            for text, found in answers
        ]

    def reads(self) -> list[list[Read]]:
        """What each of these parts names."""
        return [list(compiled.clause.reads) for compiled in self._clauses]


def problem(text: str) -> str | None:
    """What is wrong with a condition, or None."""
    found = _compiled(text)
    return found if isinstance(found, str) else None


def condition(text: str) -> Condition | ConditionFailed:
    """The condition of a registered handler, made once; why there is none where this release
    refuses it."""
    found = _compiled(text)
    if isinstance(found, str):
        return ConditionFailed(short(f"not a condition for this release: {found}"))
    return found


def _compiled(text: str) -> Condition | str:
    """Return a condition or its problem. An oversized text is not kept in the cache."""
    return _kept(text) if len(text) <= CONDITION_BYTES_MAX else _kept.__wrapped__(text)


@lru_cache(CONDITIONS_KEPT_MAX)
def _kept(text: str) -> Condition | str:
    try:
        return Condition(text)
    except ValueError as error:
        return str(error)


class _Compiled:
    """One clause with its program."""

    def __init__(self, clause: Clause) -> None:
        self.clause = clause
        self._program = _compile(clause.text)
        if clause.regexes:
            self._program = _compile(_with_our_matches(clause))
        self._only_scans = not (clause.regexes or clause.macros or "duration" in clause.text)
        self._comparison = comparison(clause, _text)
        known = {*VARIABLES, *TYPES, *(macro.element for macro in clause.macros)}
        if strange := sorted(set(self._program.variables()) - known):
            # Our reading and the library's differ: then our bounds do not hold for it.
            raise ExpressionError(f"the name {strange[0]!r} is unknown")
        # Of a variable only the fields that are named are handed over, unless it is named whole.
        self._wanted: list[tuple[str, tuple[str, ...] | None, tuple[Read, ...]]] = []
        for variable in VARIABLES:
            fields = [read.field for read in clause.reads if read.variable == variable]
            if fields:
                names = None if None in fields else tuple(dict.fromkeys(map(str, fields)))
                reads = tuple(Read(variable, name) for name in names or (None,))
                self._wanted.append((variable, names, reads))

    def ask(self, facts: Facts) -> bool | ConditionFailed:
        """What the clause says of an event. HOT."""
        if self._comparison is not None:
            compared = self._comparison.decide(facts)
            if compared is not None:
                return compared
        unknown: Unknown | None = None
        variables: dict[str, object] = {}
        try:
            for variable, fields, reads in self._wanted:
                try:
                    found = _fields(facts.value(variable), fields)
                    for read in reads:
                        facts.check(read)
                except Unknown as reason:
                    # Left out: what asks for it fails, and what does not ask is not disturbed.
                    unknown = reason
                else:
                    variables[variable] = found
            cost = self.clause.cost(facts.size, facts.length)
        except Unknown as reason:
            return ConditionFailed(short(str(reason)))
        if cost > facts.cost_left:
            return ConditionFailed(
                f"costs too much for this event: {cost:,} units, {facts.cost_left:,} are left of"
                f" {CONDITION_COST_MAX:,}"
            )
        facts.cost_left -= cost
        facts.inline_cost_left -= cost
        if self.clause.regexes:
            variables[_OUR_MATCHES] = matches
            facts.inline_cost_left += self.clause.regex_weight * REGEX_COST  # compiled only once
        if facts.inline_cost_left < INLINE_COST_MAX // 2 or self.clause.is_slow_to_compile:
            self._check_inline(facts, cost)
        try:
            found = self._program.execute(variables)
        except BaseException as error:
            raise_unless_of_library(error)
            return ConditionFailed(short(_reason(error) if unknown is None else str(unknown)))
        if isinstance(found, bool):
            return found
        return ConditionFailed(f"is {_kind(found)}, neither true nor false")

    def _check_inline(self, facts: Facts, cost: int) -> None:
        """Raise Costly unless this is the worker or the clause only scans long strings."""
        if facts.inline_cost_left == inf:
            return
        paths = (read if read.field else read[:1] for read in self.clause.reads)
        if self._only_scans and not any(isinstance(facts.at(path), dict | list) for path in paths):
            facts.inline_cost_left += cost - cost // _STRING_SCAN_DISCOUNT
        if facts.inline_cost_left < 0 or self.clause.is_slow_to_compile:
            raise Costly


def _with_our_matches(clause: Clause) -> str:
    text = clause.text
    for start in clause.regexes:
        text = text[:start] + _OUR_MATCHES + text[start + len("matches") :]
    return text


def _fields(value: object, fields: tuple[str, ...] | None) -> object:
    if fields is None or not isinstance(value, dict):
        return value
    return {name: value[name] for name in fields if name in value}


def _compile(text: str) -> "cel.Program":
    """The program of a text; raises ExpressionError with what is wrong."""
    try:
        program: cel.Program = _library().compile(text)
        return program
    except BaseException as error:
        raise_unless_of_library(error)
        raise ExpressionError(short(_syntax_error(str(error)))) from error


def _library() -> Any:
    """The library, imported at the first condition, without the terminal program that it brings
    along: a node would answer nobody for 0.2 s, and need 20 MiB more (docs/adr/0016)."""
    if "cel" not in sys.modules:
        sys.modules["cel.cli"] = ModuleType("cel.cli")
        try:
            import_module("cel")
        finally:
            sys.modules.pop("cel.cli", None)  # whoever wants it finds it
    return import_module("cel")  # another thread may still be at it


def _text(written: str) -> str:
    """The value of a text that is written in the language."""
    value = _compile(written).execute({})
    assert isinstance(value, str)
    return value


def _regex(text: str) -> str:
    """The same of a regular expression, once it is known to be one."""
    value = _text(text)
    if regex_weight(value) <= REGEX_WEIGHT_MAX:  # or it is refused for that
        try:
            _compile('"".matches(pattern)').execute({"pattern": without_case_folding(value)})
        except Exception as error:
            reason = _reason(error).partition("error: ")[2] or str(error)
            message = f"{text} is no regular expression: {' '.join(reason.split())}"
            raise ExpressionError(short(message)) from error
    return value


def raise_unless_of_library(error: BaseException) -> None:
    """Let through what wants this task or process to end. A panic of the library is not below
    Exception, and is an answer like any other."""
    if not isinstance(error, Exception) and type(error).__name__ != "PanicException":
        raise error


def _syntax_error(text: str) -> str:
    """The first of the library's messages, without the text and without all it had expected."""
    found = _PLACE.search(text)
    if found is None:
        return text
    return f"{found[2].partition(' expecting ')[0]} (character {found[1]})"


def _reason(error: BaseException) -> str:
    """Why an evaluation failed, for people."""
    text = str(error)
    if isinstance(error, KeyError):
        return f'there is no "{error.args[0]}"'
    if text.startswith(_NO_OVERLOAD):
        return "an operator or a function is not defined for what it is given, like a text > 1"
    if isinstance(error, TypeError):
        return text.partition(". ")[0]
    if text.startswith(_UNDEFINED):
        name = text.removeprefix(_UNDEFINED).partition("'")[0]
        if name in FUNCTIONS or name in METHODS:
            return f'"{name}" is not defined for what it is given'
    if not isinstance(error, Exception):
        return f"the library that evaluates conditions failed: {text}"
    return text


def _kind(value: object) -> str:
    if value is None:
        return "null"
    names = {str: "a text", dict: "a map", list: "a list", int: "a number", float: "a number"}
    return names.get(type(value), f"a {type(value).__name__}")


def short(text: str) -> str:
    """A message that fits into an error of an attempt, whatever it quotes."""
    encoded = text.encode(errors="replace")
    if len(encoded) <= CONDITION_ERROR_BYTES_MAX:
        return encoded.decode()
    return encoded[: CONDITION_ERROR_BYTES_MAX - 3].decode(errors="ignore") + "..."
