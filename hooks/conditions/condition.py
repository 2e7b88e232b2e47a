"""Conditions: expressions that decide whether a handler gets an event.

    event.topic == "hooks.kv.write_committed" && data.key.startsWith("orders/") && json.total > 100

The language is CEL, the Common Expression Language, and a library evaluates it (docs/adr/0016).
`hooks.conditions.clauses` defines the supported subset and explains why its cost is bounded. An
expression sees only the event: no clock, no state and no other event. It can therefore be evaluated
again to explain a delivery. Applying a log entry never evaluates one, because releases may differ.

A condition that cannot be evaluated is neither true nor false, and returns `ConditionFailed`.
Clauses are evaluated one by one. A false clause decides the result even if others fail, and JSON is
not parsed for events that an earlier clause has ruled out. Pure code, no I/O.

A *clause* is one operand of the outermost `&&`. Its cost is estimated before it runs. With
`inline`, the caller is on the node's event loop: an expensive clause then raises `TooCostly`, and
the caller repeats the evaluation in a worker process (`evaluator`).
"""

from functools import cached_property, lru_cache
from typing import Final, NamedTuple

from hooks.conditions.clauses import REGEX_COST, VARIABLES, Clause, Read, clauses_of
from hooks.conditions.comparison import comparison
from hooks.conditions.corrections import correct
from hooks.conditions.expression import ExpressionError, Unsupported, tokenize
from hooks.conditions.library import CelProgram, EvaluationError, adapt
from hooks.conditions.long_lists import ITERATIONS_MAX, SlicedProgram
from hooks.conditions.patterns import regex_problem, regex_weight
from hooks.conditions.static_checks import find_problems
from hooks.conditions.variables import INLINE_COST_MAX, TooCostly, ValueUnavailable, Variables
from hooks.limits import (
    CONDITION_BYTES_MAX,
    CONDITION_COST_MAX,
    CONDITION_ERROR_BYTES_MAX,
    CONDITIONS_CACHED_MAX,
    REGEX_WEIGHT_MAX,
)
from tremula.events.key_changes import KeyChange
from tremula.runtime.api.delivery import Delivery
from tremula.values.encoding import shorten

_STRING_SCAN_DISCOUNT: Final = 4  # converting and comparing strings takes about 2 ns per unit


class ConditionFailed(NamedTuple):
    """The result of a condition that could not be evaluated: neither a match nor a mismatch."""

    text: str


class Condition:
    """A compiled, thread-safe condition. Raises ExpressionError."""

    def __init__(self, text: str) -> None:
        self.text = text
        self._clauses = [_CompiledClause(clause) for clause in clauses_of(text, _regex_literal)]
        if not any(each.clause.reads or each.clause.needs_worker for each in self._clauses):
            # A constant would fail in the same way for every event, so report that now.
            found = self._decide(Variables(None))
            if isinstance(found, ConditionFailed):
                reads_time = "timestamp" in text or "duration" in text  # once parsed leniently
                raise (Unsupported if reads_time else ExpressionError)(found.text)

    @cached_property
    def problem(self) -> str | None:
        """Why a part of the condition fails for every event, or None."""
        found = (text for each in self._clauses for text in find_problems(each.clause.expression))
        return next(map(truncate_error, found), None)

    def decide(self, delivery: Delivery, inline: bool = False) -> bool | ConditionFailed:
        """Evaluate the condition for an event. Raises only TooCostly, and only with `inline`."""
        found = self._decide(Variables(delivery, inline))
        if isinstance(found, ConditionFailed) and (previous := _before_removal(delivery)):
            # A deleted key has no value, so a retry would fail in the same way. The removal
            # therefore matches, unless the condition is false for the previous value.
            return self._decide(Variables(previous, inline)) is not False
        return found

    def _decide(self, variables: Variables) -> bool | ConditionFailed:
        failed: ConditionFailed | None = None
        for compiled in self._clauses:
            found = compiled.evaluate(variables)
            if found is False:
                return False
            if failed is None and isinstance(found, ConditionFailed):
                failed = found
                if len(self._clauses) > 1:
                    failed = ConditionFailed(
                        truncate_error(f"{found.text} (in: {compiled.clause.text})")
                    )
        return True if failed is None else failed

    def clauses(self, delivery: Delivery, inline: bool = False) -> list[tuple[str, bool | str]]:
        """Evaluate each clause, returning its text with True, False or an error message."""
        previous = _before_removal(delivery)
        if previous and isinstance(self._decide(Variables(delivery, inline)), ConditionFailed):
            delivery = previous
        variables = Variables(delivery, inline)
        results = [
            (compiled.clause.text, compiled.evaluate(variables)) for compiled in self._clauses
        ]
        return [
            (text, found.text if isinstance(found, ConditionFailed) else found)
            for text, found in results
        ]

    def reads(self) -> list[list[Read]]:
        """Return the variables and fields that each clause reads."""
        return [list(compiled.clause.reads) for compiled in self._clauses]


def _before_removal(delivery: Delivery) -> Delivery | None:
    """For a delete or an expiry in a hook on keys, return the change with the previous value."""
    if not delivery.is_change or not (change := KeyChange.of(delivery.event.data)).is_removal:
        return None
    data = tuple(change._replace(value=change.old_value))
    return delivery._replace(event=delivery.event._replace(data=data))


def problem(text: str) -> str | None:
    """Return why a condition cannot be used in a new rule or filter, or None."""
    found = _compiled(text)
    return found.problem if isinstance(found, Condition) else found.text


def load_problem(text: str) -> str | None:
    """Like `problem`, for an existing rule or filter: accept whatever may be stored."""
    found = _compiled(text)
    return found.text if isinstance(found, _Invalid) and not found.loads else None


def load_warning(text: str | None) -> str | None:
    """Return the warning for an existing rule or filter that a new one could not use, or None."""
    found = None if text is None else problem(text)
    return found and f"the condition is unsupported and can fail: {found}"


def condition(text: str) -> Condition | ConditionFailed:
    """Return a cached compiled condition, or ConditionFailed if this release rejects it."""
    found = _compiled(text)
    if isinstance(found, _Invalid):
        return ConditionFailed(
            truncate_error(f"the condition is invalid in this release: {found.text}")
        )
    return found


class _Invalid(NamedTuple):
    """Why a condition cannot be compiled."""

    text: str
    loads: bool  # it may be in use, so a file that has it must still load


def _compiled(text: str) -> Condition | _Invalid:
    """Return a condition or its problem. An oversized text is not kept in the cache."""
    return (
        _compile_cached(text)
        if len(text) <= CONDITION_BYTES_MAX
        else _compile_cached.__wrapped__(text)
    )


@lru_cache(CONDITIONS_CACHED_MAX)
def _compile_cached(text: str) -> Condition | _Invalid:
    try:
        return Condition(text)
    except ValueError as error:
        return _Invalid(truncate_error(str(error)), isinstance(error, Unsupported))


class _CompiledClause:
    """One clause and its compiled program."""

    def __init__(self, clause: Clause) -> None:
        self.clause = clause
        words = clause.expression.words()
        self._program = CelProgram("".join(words))  # a syntax error refers to the author's text
        if (corrected := correct(clause.expression)) != words:
            self._program = CelProgram("".join(corrected))
        self._only_scans = not (clause.regexes or clause.macros or "duration" in clause.text)
        self._comparison = comparison(clause, _string_literal)
        # Pass only the fields that the clause reads, unless it reads the whole variable.
        self._inputs: list[tuple[str, tuple[str, ...] | None, tuple[Read, ...]]] = []
        for variable in VARIABLES:
            fields = [each.field for each in clause.reads if each.variable == variable]
            if fields:
                names = None if None in fields else tuple(dict.fromkeys(map(str, fields)))
                reads = tuple(Read(variable, name) for name in names or (None,))
                self._inputs.append((variable, names, reads))

    @cached_property
    def _sliced(self) -> SlicedProgram:
        return SlicedProgram(self.clause)

    def evaluate(self, variables: Variables) -> bool | ConditionFailed:
        """Evaluate the clause for an event. Hot path."""
        if self._comparison is not None:
            compared = self._comparison.decide(variables)
            if compared is not None:
                return compared
        unknown: ValueUnavailable | None = None
        inputs: dict[str, object] = {}
        for variable, fields, reads in self._inputs:
            try:
                found = _fields(variables.value(variable), fields)
                for each in reads:
                    variables.check(each)
            except ValueUnavailable as reason:
                unknown = reason  # omit the variable, so that only an evaluation that uses it fails
            else:
                inputs[variable] = found
        cost = self.clause.cost(variables.size, variables.length)
        if cost > variables.cost_left:
            return ConditionFailed(
                f"costs too much for this event: {cost:,} units, {variables.cost_left:,} are left"
                f" of {CONDITION_COST_MAX:,}"
            )
        variables.cost_left -= cost
        cost -= self.clause.regex_weight * REGEX_COST  # regexes are already compiled
        variables.inline_cost_left -= cost * self.clause.inline_factor
        if variables.inline_cost_left < INLINE_COST_MAX // 2 or self.clause.needs_worker:
            self._check_inline(variables, cost)
        if not variables.is_plain:
            inputs = {name: adapt(value) for name, value in inputs.items()}
        try:
            if self.clause.macros and self.clause.steps(variables.length) > ITERATIONS_MAX:
                found = self._sliced.run(inputs, variables)
            else:
                found = self._program.run(inputs)
        except (EvaluationError, Unsupported) as error:
            return ConditionFailed(truncate_error(str(unknown or error)))
        if isinstance(found, bool):
            return found
        return ConditionFailed(f"is {_type_name(found)}, neither true nor false")

    def _check_inline(self, variables: Variables, cost: int) -> None:
        """Raise TooCostly unless this is the worker or the clause only scans long strings."""
        if not variables.is_inline:
            return
        paths = (each if each.field else each[:1] for each in self.clause.reads)
        if self._only_scans and not any(
            isinstance(variables.at(path), dict | list) for path in paths
        ):
            variables.inline_cost_left += cost - cost // _STRING_SCAN_DISCOUNT
        if variables.inline_cost_left < 0 or self.clause.needs_worker:
            raise TooCostly


def _fields(value: object, fields: tuple[str, ...] | None) -> object:
    if fields is None or not isinstance(value, dict):
        return value
    return {name: value[name] for name in fields if name in value}


def _string_literal(source: str) -> str:
    """Return the value of a CEL string literal."""
    value = CelProgram(tokenize(source).words()[0]).run({})
    assert isinstance(value, str)
    return value


def _regex_literal(text: str) -> str:
    """Return the value of a string literal, after checking that it is a valid regex."""
    value = _string_literal(text)
    # A heavier one is rejected for its weight.
    if regex_weight(value) <= REGEX_WEIGHT_MAX and (reason := regex_problem(value)):
        raise ExpressionError(f"{text} is not a regular expression: {reason}")
    return value


def _type_name(value: object) -> str:
    if value is None:
        return "null"
    names = {str: "a string", dict: "a map", list: "a list", int: "a number", float: "a number"}
    return names.get(type(value), f"a {type(value).__name__}")


def truncate_error(text: str) -> str:
    """Truncate a message so that it fits into an attempt's error, whatever it quotes."""
    return shorten(text, CONDITION_ERROR_BYTES_MAX)
