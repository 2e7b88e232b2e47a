"""Analyse the tokens of a condition to find what it reads and what it can cost.

Nodes evaluate conditions in their single event loop, so only a subset of CEL is accepted: one whose
cost can be bounded from the expression and the sizes of the values that it reads (`Clause.cost`).
No cost grows faster than the length of a clause times those sizes. Macros cannot be nested, lists
cannot be built, and regular expressions must stay small. Pure code, no I/O.

A *clause* is one operand of the outermost `&&`. A *macro* is one of CEL's loops, as in
`json.items.all(x, x > 0)`. A *scan* is an operation whose time grows with the size of its operand.

`clauses_of` runs when a condition is compiled. It walks the tokens of each clause, rejects
unsupported syntax, and counts reads, scans and macros. For each event, `Clause.cost` combines those
counts with the actual sizes of the values.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from hooks.conditions.expression import Expression, ExpressionError, Token, tokenize
from hooks.conditions.patterns import folds_wide_class, regex_weight
from hooks.limits import CONDITION_MACROS_MAX, CONDITION_REGEXES_MAX, REGEX_WEIGHT_MAX
from tremula.events.topics import did_you_mean

VARIABLES: Final = ("event", "data", "json")
EVENT_FIELDS: Final = (
    "topic", "key", "revision", "actor", "correlation_id", "causation_id", "hops", "time_ms",
    "triggered", "replayed",
)  # fmt: skip
FUNCTIONS: Final = (
    "double", "duration", "has", "int", "size", "string", "timestamp", "type", "uint"
)  # fmt: skip
TIME_METHODS: Final = (
    "getDate", "getDayOfMonth", "getDayOfWeek", "getDayOfYear", "getFullYear", "getHours",
    "getMilliseconds", "getMinutes", "getMonth", "getSeconds",
)  # fmt: skip
METHODS: Final = ("contains", "endsWith", *TIME_METHODS, "matches", "size", "startsWith")
MACROS: Final = ("all", "exists", "exists_one")
TYPES: Final = ("bool", "double", "int", "list", "map", "null_type", "string", "uint")
_NO_TOKEN: Final = Token("sign", "", -1)  # before the first and after the last
_CONSTANTS: Final = ("true", "false", "null")
_FOREIGN_SYNTAX_HINTS: Final = {
    "and": "&&", "or": "||", "not": "!", "True": "true", "False": "false", "None": "null",
    "nil": "null",
}  # fmt: skip
_LIST_BUILDING_MACROS: Final = {
    "filter": "test the elements: exists for any, exists_one for exactly one, all for all of them",
    "map": "test the elements directly: exists for any of them, all for all of them",
}
_SCANNING_OPERATORS: Final = frozenset(("==", "!=", "<", "<=", ">", ">=", "in", "+"))
# `matches` is costed by its weight
_NON_SCANNING_FUNCTIONS: Final = frozenset(("has", "type", "matches"))

# Cost units, set somewhat above the nanoseconds measured in docs/adr/0016.
TOKEN_COST: Final = 128  # one step that touches no large value
REGEX_COST: Final = 1_000  # to compile a regex, per unit of its weight
REGEX_SHARE: Final = 8  # a regex of this weight costs one unit per input byte
# Python searches strings of a few KiB naively, so a long search string takes longer than its cost.
_SHORT_SEARCH: Final = 32
_LONG_SEARCH_FACTOR: Final = 4


class Read(NamedTuple):
    """A reference in a clause to a variable or to one of its fields."""

    variable: str
    field: str | None


@dataclass(slots=True)
class Macro:
    """A predicate that is evaluated for each element of a list or each key of a map."""

    name: str
    index: int  # of the token with its name
    element: str
    path: tuple[str, ...]  # the list's path, starting at a variable; empty for a literal
    literal_length: int  # an upper bound on the length of a list literal
    tokens: int  # in the predicate
    bytes: int
    scans: int = 0
    element_reads: int = 0  # references to the element
    reads: list[Read] = field(default_factory=list)  # all other references


@dataclass(slots=True)
class Clause:
    """One operand of a condition's outermost `&&`."""

    expression: Expression
    reads: list[Read] = field(default_factory=list)  # one per occurrence
    macros: list[Macro] = field(default_factory=list)
    scans: int = 0  # operators and functions that copy or scan their whole operand
    regexes: int = 0
    regex_weight: int = 0
    needs_worker: bool = False  # it may be slow whatever the sizes of the values
    inline_factor: int = 1  # how much slower than its cost it may be in the event loop

    @property
    def text(self) -> str:
        return self.expression.text

    def steps(self, length_of: Callable[[tuple[str, ...]], int]) -> int:
        """Return an upper bound on the iterations of all macros together."""
        return sum(
            length_of(macro.path) if macro.path else macro.literal_length for macro in self.macros
        )

    def cost(
        self, size_of: Callable[[Read], int], length_of: Callable[[tuple[str, ...]], int]
    ) -> int:
        """Return an upper bound on the cost of an evaluation, for values of the given sizes.

        A clause defines no variables and builds no lists. Any value that it computes is therefore
        assembled from its reads, each used at most once, and is no larger than `whole`.
        """
        whole = len(self.text) + sum(map(size_of, self.reads))
        units = whole + len(self.expression.tokens) * TOKEN_COST + self.scans * whole
        units += self.regex_weight * (REGEX_COST + whole // REGEX_SHARE)
        for macro in self.macros:
            steps = length_of(macro.path) if macro.path else macro.literal_length
            # The total size of a list's elements is at most the size of the list.
            elements = whole if macro.path else steps * whole
            outside = macro.bytes + sum(map(size_of, macro.reads))
            units += steps * macro.tokens * TOKEN_COST
            units += (macro.scans + 1) * (macro.element_reads * elements + steps * outside)
        return units


def clauses_of(text: str, literal: Callable[[str], str]) -> list[Clause]:
    """Split a condition into validated clauses. Raises ExpressionError.

    `literal` returns the value of a quoted CEL string literal.
    """
    expression = tokenize(text)
    if any(first == end for first, end in expression.parts()):
        raise ExpressionError('a "&&" lacks an operand')
    clauses = [
        _ClauseAnalyzer(tokenize(expression.source_of(*part)), literal).read()
        for part in expression.parts()
    ]
    macros = sum(len(clause.macros) for clause in clauses)
    if macros > CONDITION_MACROS_MAX:
        raise ExpressionError(f"{macros} of {', '.join(MACROS)}; at most {CONDITION_MACROS_MAX}")
    regexes = sum(clause.regexes for clause in clauses)
    if regexes > CONDITION_REGEXES_MAX:
        raise ExpressionError(f"{regexes} regular expressions; at most {CONDITION_REGEXES_MAX}")
    return clauses


class _ClauseAnalyzer:
    """Walks the tokens of one clause."""

    def __init__(self, expression: Expression, literal: Callable[[str], str]) -> None:
        self._tokens = expression.tokens
        self._pairs = expression.pairs
        self._literal = literal
        self._expression = expression
        self._clause = Clause(expression)
        self._macro: Macro | None = None  # the macro whose predicate is being read
        self._macro_end = 0

    def read(self) -> Clause:
        for index, token in enumerate(self._tokens):
            if index >= self._macro_end:
                self._macro = None
            if token.kind == "sign":
                self._visit_sign(index, token)
            elif token.kind == "name":
                if self._is_sign(index - 1, "."):
                    self._visit_member(index, token.text)
                elif self._is_sign(index + 1, "("):
                    self._visit_function(token.text)
                else:
                    self._visit_name(index, token.text)
        return self._clause

    def _at(self, index: int) -> Token:
        return self._tokens[index] if 0 <= index < len(self._tokens) else _NO_TOKEN

    def _is_sign(self, index: int, *texts: str) -> bool:
        token = self._at(index)
        return token.kind == "sign" and token.text in texts

    def _ends_value(self, index: int) -> bool:
        """Return whether this token ends a value, so that the next one applies to that value."""
        token = self._at(index)
        return token.kind != "sign" or token.text in (")", "]", "}")

    def _is_variable(self, index: int) -> bool:
        return self._at(index).text in VARIABLES and not self._is_sign(index - 1, ".")

    def _count_scan(self) -> None:
        if self._macro:
            self._macro.scans += 1
        else:
            self._clause.scans += 1

    def _visit_sign(self, index: int, token: Token) -> None:
        if token.text in _SCANNING_OPERATORS:
            self._count_scan()
        elif token.text == "." and not self._ends_value(index - 1):
            raise ExpressionError('expected a value before "."')
        elif token.text == "{" and self._ends_value(index - 1):
            raise ExpressionError("object construction is not supported")
        elif token.text == "{" or (token.text == "[" and self._ends_value(index - 1)):
            self._count_scan()

    def _visit_name(self, index: int, name: str) -> None:
        if self._macro and name == self._macro.element:
            self._macro.element_reads += index != self._macro.index + 2  # not its declaration
        elif name in VARIABLES:
            self._visit_variable(index, name)
        elif name not in _CONSTANTS and name not in TYPES:
            if name in _FOREIGN_SYNTAX_HINTS:
                raise ExpressionError(f'"{name}" is written {_FOREIGN_SYNTAX_HINTS[name]}')
            own = [self._macro.element] if self._macro else []
            hint = did_you_mean(name, [*VARIABLES, *own])
            hint = hint or f"; there are {', '.join((*VARIABLES, *own))}"
            raise ExpressionError(f'the name "{name}" is unknown{hint}')

    def _visit_variable(self, index: int, name: str) -> None:
        found = Read(name, None)
        following = self._at(index + 2)
        is_member = self._is_sign(index + 1, ".") and following.kind == "name"
        if is_member and not self._is_sign(index + 3, "("):
            found = Read(name, following.text)
            if name == "event" and following.text not in EVENT_FIELDS:
                hint = did_you_mean(following.text, EVENT_FIELDS)
                suggestion = hint or f"; there are {', '.join(EVENT_FIELDS)}"
                raise ExpressionError(f'events have no "{following.text}"{suggestion}')
        self._clause.reads.append(found)
        if self._macro:
            self._macro.reads.append(found)

    def _visit_function(self, name: str) -> None:
        if name not in FUNCTIONS and (name in METHODS or name in MACROS):
            raise ExpressionError(f'"{name}" is a method: value.{name}(...)')
        if name not in FUNCTIONS:
            raise ExpressionError(f'there is no function "{name}"{did_you_mean(name, FUNCTIONS)}')
        if name not in _NON_SCANNING_FUNCTIONS:
            self._count_scan()

    def _visit_member(self, index: int, name: str) -> None:
        if not self._is_sign(index + 1, "("):
            if not self._is_variable(index - 2):
                self._count_scan()  # the first field is a Read
        elif name in MACROS:
            self._begin_macro(index, name)
        elif name == "matches":
            self._visit_regex(index)
        elif name in METHODS:
            self._visit_method(index, name)
        elif name in _LIST_BUILDING_MACROS:
            raise ExpressionError(f'"{name}" is not supported; {_LIST_BUILDING_MACROS[name]}')
        elif name in FUNCTIONS:
            raise ExpressionError(f'"{name}" is a function: {name}(value)')
        else:
            hint = did_you_mean(name, (*METHODS, *MACROS))
            raise ExpressionError(f'there is no function "{name}"{hint}')

    def _visit_method(self, index: int, name: str) -> None:
        self._count_scan()
        arguments = self._tokens[index + 2 : self._pairs[index + 1]]
        is_literal = [token.kind for token in arguments] == ["text"]
        if name == "contains" and not (is_literal and len(arguments[0].text) <= _SHORT_SEARCH):
            self._clause.inline_factor = _LONG_SEARCH_FACTOR
        elif self._macro and name in TIME_METHODS and arguments and not is_literal:
            self._clause.needs_worker = True  # each element may load another time zone

    def _visit_regex(self, index: int) -> None:
        pattern = self._at(index + 2)
        if pattern.kind != "text" or not self._is_sign(index + 3, ")"):
            raise ExpressionError('"matches" takes a string literal')
        if self._macro:
            raise ExpressionError(
                f'"matches" is not supported inside "{self._macro.name}"; use contains,'
                " startsWith, endsWith or =="
            )
        value = self._literal(pattern.text)
        weight = regex_weight(value)
        if weight > REGEX_WEIGHT_MAX:
            raise ExpressionError(
                f"the regular expression {pattern.text} has the weight {weight}, and the limit is"
                f" {REGEX_WEIGHT_MAX} (a character 8; \\b, \\d, \\s 64 more; \\w and \\p"
                " 256 more; counted repetitions multiply); [a-z] is light"
            )
        self._clause.regexes += 1
        self._clause.needs_worker |= folds_wide_class(value)
        self._clause.regex_weight += weight

    def _begin_macro(self, index: int, name: str) -> None:
        if self._macro:
            raise ExpressionError(f'"{name}" inside "{self._macro.name}" is not supported')
        # The tokens from `index` on are: the name, "(", the element, "," and the predicate.
        element, comma = self._at(index + 2), self._at(index + 3)
        end = self._pairs[index + 1]
        if element.kind != "name" or comma.text != ",":
            raise ExpressionError(f'"{name}" is written list.{name}(x, condition on x)')
        if element.text in (*VARIABLES, *TYPES, *_CONSTANTS):
            raise ExpressionError(
                f'"{element.text}" is already defined; give the element another name'
            )
        path, literal_length = self._list_before(index - 2, name)
        self._macro = Macro(
            name=name,
            index=index,
            element=element.text,
            path=path,
            literal_length=literal_length,
            tokens=end - index - 4,
            bytes=len(self._expression.source_of(index + 4, end)),
        )
        self._macro_end = end
        self._clause.macros.append(self._macro)

    def _list_before(self, last: int, macro: str) -> tuple[tuple[str, ...], int]:
        """Return the path of the list that ends at token `last`, or the token count of a
        literal."""
        if self._is_sign(last, "]") and not self._ends_value(self._pairs[last] - 1):
            return (), last - self._pairs[last]
        path = self._expression.path_ending_at(last)
        if path and path[0] in VARIABLES:
            return path, 0
        raise ExpressionError(
            f'"{macro}" needs a list with a name, like json.items.{macro}(...), or one that'
            f' is a literal, like ["a", "b"].{macro}(...)'
        )
