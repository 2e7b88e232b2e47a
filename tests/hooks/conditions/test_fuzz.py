"""Seeded fuzzing of conditions, schemas and rule tables.

For a longer run:

    TREMULA_FUZZ_SEEDS=100:400 pytest tests/hooks/conditions/test_fuzz.py
"""

import json
import os
from random import Random
from typing import Any

import pytest
from pydantic_core import SchemaError

from hooks.conditions.clauses import clauses_of
from hooks.conditions.condition import Condition, ConditionFailed, problem
from hooks.conditions.evaluation import Evaluation, EvaluationKind
from hooks.conditions.library import CelProgram, EvaluationError
from hooks.conditions.patterns import _matcher, regex_problem
from hooks.conditions.schema import schema_problem
from hooks.conditions.variables import TooCostly
from hooks.configuration.vetoes import KEYS, parse_veto
from hooks.limits import CONDITION_ERROR_BYTES_MAX
from tests.hooks.conditions.evaluation import written

SEEDS = range(*map(int, os.environ.get("TREMULA_FUZZ_SEEDS", "0:2").split(":")))
CASES = 300
SCALARS = [
    *(None, True, False, 0, 1, -1, 7, 2**63 - 1, 2**63, -(2**63), 10**400, 0.5, 1e308, 1e-308),
    *("", "a", "ab", "A b", "é", "ß", "\u212a", "٣", "\n", "7", "1s", "a" * 5_000, "#", "#/a"),
]
REGEX_PARTS = [
    *("a", "b", "é", "k", ".", "^", "$", "|", "*", "+", "?", "{2}", "{1,3}", "{3,1}", "{", "("),
    *("(a|b)", "[a-z]", "[^a]", "[", "]", r"\w", r"\d", r"\s", r"\S", r"\b", r"\pL", r"\p{Greek}"),
    *("(?i)", "(?s)", "(?U)", "(?i:", "(?-u)", "(?=", "(?P<n>", "\\", r"\1", r"\x41"),
    *(")", "[[:alpha:]]"),
]  # fmt: skip
VALUES = ["json.a", "json.b", "json.a.a", "json", "data.key", "data.version", "event.actor"]
LITERALS = ["0", "7", "7u", "0.5", "true", "null", '"a"', '"é"', "r'\\d'", "[]", '[1, "a"]', "{}"]
NOISE = [
    *"()[]{}.,?:!-\"'\\ \n\0",
    "&&",
    "||",
    "in",
    "matches",
    "Matches",
    "all",
    "\ud800",
    "9" * 30,
]
KEYWORDS = [
    *("type", "enum", "const", "minimum", "multipleOf", "maxLength", "format", "required", "$id"),
    *("$ref", "$schema", "$defs", "$anchor", "uniqueItems", "items", "prefixItems", "contains"),
    *("not", "if", "then", "allOf", "anyOf", "oneOf", "properties", "patternProperties", "pattern"),
    *("propertyNames", "dependencies", "dependentRequired", "unevaluatedItems", "contentSchema"),
]
WORDS = [
    "string",
    "integer",
    "regex",
    "date",
    "#/$defs/a",
    "#/allOf/0",
    "#/allOf/²",
    "#/%ff",
    "put",
]


def value(random: Random, depth: int = 2) -> Any:
    """Return a random JSON value."""
    kind, count = random.randrange(5) if depth else 0, random.randrange(3)
    if kind == 3:
        return [value(random, depth - 1) for _ in range(count)]
    if kind == 4:
        return {random.choice("ab"): value(random, depth - 1) for _ in range(count)}
    return random.choice(SCALARS)


def pattern(random: Random) -> str:
    """Return a random regular expression, which may be invalid."""
    return "".join(random.choices(REGEX_PARTS, k=random.randint(1, 4)))


def clause(random: Random, depth: int = 2) -> str:
    """Return a random well-formed expression, which may have type errors."""
    field, literal = random.choice(VALUES), random.choice(LITERALS)
    operator = random.choice(["==", "!=", "<", "<=", ">", ">=", "in"])
    simple = [
        field,
        f"!{field}",
        f"has({field})",
        f"{field} {operator} {literal}",
        f"size({field}) {operator} {literal}",
        f"{field}.{random.choice(['startsWith', 'endsWith', 'contains'])}({literal})",
        f"{field}.matches(r'{pattern(random)}')",
        f"{random.choice(['int', 'string', 'double', 'duration'])}({field}) {operator} {literal}",
        f"{field}.{random.choice(['all', 'exists', 'exists_one'])}(x, x {operator} {literal})",
    ]
    if not depth or random.random() < 0.5:
        return random.choice(simple)
    form = random.choice(["{} || {}", "{} && {}", "!({} || {})", "({} ? {} : false)"])
    return form.format(clause(random, depth - 1), clause(random, depth - 1))


def subschema(random: Random, depth: int = 3) -> Any:
    """Return a random schema, whose keywords may have values of any type."""

    def argument(keyword: str) -> Any:
        if not depth or random.random() < 0.15:
            return value(random)
        if keyword == "pattern":
            return pattern(random)
        if keyword.endswith("Of") or keyword == "prefixItems":
            return [subschema(random, depth - 1) for _ in range(2)]
        if keyword.lower().endswith("properties") or keyword in ("$defs", "dependencies"):
            return {random.choice(["a", pattern(random)]): subschema(random, depth - 1)}
        return random.choice([subschema(random, depth - 1), random.choice(WORDS), [1, "a"], 2])

    return {key: argument(key) for key in random.sample(KEYWORDS, random.randrange(3))}


def both_ways(kind: EvaluationKind, text: str, document: object) -> Any:
    """Evaluate as the worker does, and check that the event loop would agree."""
    delivery = written(document)
    (in_worker := Evaluation(kind, text, delivery)).run()
    try:
        (inline := Evaluation(kind, text, delivery)).run(inline=True)
    except TooCostly:
        return in_worker.result
    assert inline.result == in_worker.result, (text, document)
    return in_worker.result


@pytest.mark.parametrize("seed", SEEDS)
def test_corrupted_conditions_are_rejected_or_evaluated(seed: int) -> None:
    """A corrupted condition never raises, and its evaluation errors fit the size limit."""
    random = Random(seed)
    for _ in range(CASES):
        text = clause(random)
        for _ in range(random.randrange(3)):
            at = random.randrange(len(text) + 1)
            text = text[:at] + random.choice(NOISE) * random.choice((1, 1, 40)) + text[at + 1 :]
        if problem(text) is None:
            found = both_ways(
                EvaluationKind.CONDITION, text, {"a": value(random), "b": value(random)}
            )
            assert isinstance(found, bool) or len(found.text.encode()) <= CONDITION_ERROR_BYTES_MAX


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_shortcuts_agree_with_the_library(seed: int) -> None:
    """Comparisons in Python and corrected functions give the library's results and failures."""
    random = Random(seed)
    for _ in range(CASES):
        text = clause(random, 1)
        if problem(text) is not None or len(clauses_of(text, str)) > 1 or ".matches" in text:
            continue
        condition, program = Condition(text), CelProgram(text)
        for _ in range(4):
            document = {"a": value(random, 1), "b": random.choice(SCALARS[14:])}
            if str(10**400) in str(document):
                continue
            delivery = written(document)
            variables = {"json": document, "data": delivery.payload(), "event": {"actor": None}}
            try:
                expected = program.run(variables)
            except EvaluationError:
                expected = None
            found = condition.decide(delivery)
            assert (None if isinstance(found, ConditionFailed) else found) is (
                expected if isinstance(expected, bool) else None
            ), (text, document)


@pytest.mark.parametrize("seed", SEEDS)
def test_removing_case_folding_preserves_regex_validity(seed: int) -> None:
    """The quick check of a regex without case folding accepts exactly what the matcher accepts."""
    random = Random(seed)

    def is_valid(text: str) -> bool:
        try:
            _matcher(text)
        except SchemaError:
            return False
        return True

    for _ in range(CASES):
        text = random.choice(["(?i)", "(?iU)", "(?-i)", ""]) + pattern(random)
        assert (regex_problem(text) is None) == is_valid(text), text


@pytest.mark.parametrize("seed", SEEDS)
def test_random_schemas_are_rejected_or_evaluated(seed: int) -> None:
    """A random schema never raises, and the event loop and the worker agree on its result."""
    random = Random(seed)
    for _ in range(CASES):
        text = json.dumps(subschema(random))
        if (error := schema_problem(text)) is not None:
            assert len(error.encode()) <= CONDITION_ERROR_BYTES_MAX
            continue
        for _ in range(3):
            assert both_ways(EvaluationKind.SCHEMA, text, value(random)) is not False


@pytest.mark.parametrize("seed", SEEDS)
def test_random_rule_tables_are_rejected_or_accepted(seed: int) -> None:
    """Parsing a veto rule with arbitrary values returns either a rule or a list of problems."""
    random = Random(seed)
    deep: Any = {}
    for _ in range(1_000):
        deep = {"not": deep}
    unusual = [b"bytes", {1: 2}, {b"a": b""}, [["put"]], ["put"], float("nan"), deep, *WORDS]
    for _ in range(CASES):
        table = {"name": "r", "keys": "k", random.choice(["require", "schema"]): "true"}
        for key in random.sample([*KEYS, "timeout", "type", ""], random.randint(1, 3)):
            table[key] = random.choice([value(random), random.choice(unusual), subschema(random)])
        declared, problems = parse_veto(table)
        assert (declared is None) == bool([str(each) for each in problems])
