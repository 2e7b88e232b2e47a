"""Cost limits and robustness of conditions, checked by sizes and operation counts, not by time."""

import json
import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from hooks.conditions import variables as facts
from hooks.conditions.clauses import Clause, Read, clauses_of
from hooks.conditions.condition import Condition, ConditionFailed, problem
from hooks.conditions.patterns import regex_weight
from hooks.limits import (
    CONDITION_BYTES_MAX,
    CONDITION_COST_MAX,
    CONDITION_DEPTH_MAX,
    CONDITION_MACROS_MAX,
    CONDITION_REGEXES_MAX,
    CONDITION_TOKENS_MAX,
    REGEX_WEIGHT_MAX,
)
from tests.hooks.conditions.evaluation import evaluate_condition, written

MANY = 100_000


def clause(text: str) -> Clause:
    (found,) = clauses_of(text, lambda literal: literal[1:-1])
    return found


def cost(text: str, size: int, length: int = 0) -> int:
    """Estimate the cost of a clause for values of `size` bytes and lists of `length` elements."""
    return clause(text).cost(lambda read: size, lambda path: length)


def estimated(text: str, sizes: Mapping[str, int], length: int) -> int:
    """Estimate the cost of a clause, given a separate size for each field."""
    return clause(text).cost(lambda read: sizes[str(read.field)], lambda path: length)


@pytest.mark.parametrize(
    "text",
    [
        "(" * MANY + "true" + ")" * MANY,
        "[" * MANY + "]" * MANY,
        "{1:" * MANY + "1" + "}" * MANY,
        "(" * MANY,
        ")" * MANY,
        "!" * MANY + "true",
        "- " * MANY + "1 == 1",
        "1" + "+1" * MANY + " == 1",
        "true" + " && true" * MANY,
        "true ? " * MANY + "true" + " : true" * MANY,
        "data" + ".a" * MANY,
        "data" + "[0]" * MANY,
        '"' + "x" * MANY + '" == data.key',
        "9" * MANY + " > data.version",
        "x" * MANY,
        "data.key.matches('" + "(" * MANY + "')",
        "\0" * MANY,
        "\ud800" * MANY,
    ],
)
def test_long_conditions_are_rejected_before_parsing(text: str) -> None:
    """The length limit rejects conditions that could crash or stall the parser."""
    assert f"at most {CONDITION_BYTES_MAX}" in str(problem(text))


def _chains() -> list[str]:
    tokens = CONDITION_TOKENS_MAX
    deep = CONDITION_DEPTH_MAX
    return [
        "!" * (tokens - 1) + "true",
        "-" * (tokens - 3) + "1 == 1",
        "1" + "+1" * (tokens // 2 - 2) + " == 1",
        "true" + "&&true" * (tokens // 2 - 1),
        "false" + "||true" * (tokens // 2 - 1),
        "1" + "==1" * (tokens // 2 - 1),
        "json" + ".a" * (tokens // 2 - 1),
        "json" + "[0]" * (tokens // 3 - 1),
        "true?true:" * (tokens // 4 - 1) + "true",
        "true?" * 60 + "true" + ":true" * 60,
        "(" * deep + "true" + ")" * deep,
        "[" * deep + "]" * deep,
        "{1:" * deep + "1" + "}" * deep,
        "!(" * deep + "true" + ")" * deep,
        "size(" * deep + "json" + ")" * deep,
        "json" + ".size()" * (tokens // 4 - 1),
        "(" * deep + "json.a.all(x, x" + "-x" * 200 + " > 1)" + ")" * (deep - 1),
    ]


@pytest.mark.slow
def test_the_longest_chains_need_little_stack() -> None:
    """The longest allowed conditions are parsed and evaluated with an eighth of the usual stack."""
    program = (
        "import json, sys, threading\n"
        "from hooks.conditions.condition import Condition\n"
        "from tests.hooks.conditions.evaluation import written\n"
        "def ask():\n"
        "    for text in json.load(sys.stdin):\n"
        "        try:\n"
        "            found = Condition(text).decide(written())\n"
        "        except ValueError as error:\n"
        "            found = f'problem: {error}'\n"
        "        answers.append(str(found)[:100])\n"
        "answers = []\n"
        "threading.stack_size(1 << 20)\n"
        "thread = threading.Thread(target=ask)\n"
        "thread.start()\n"
        "thread.join()\n"
        "print(json.dumps(answers))\n"
    )
    process = subprocess.run(
        [sys.executable, "-c", program],
        input=json.dumps(_chains()), capture_output=True, text=True, check=True,
    )  # fmt: skip
    results = json.loads(process.stdout)
    assert len(results) == len(_chains())
    assert "True" in results


def test_condition_just_over_a_limit_is_rejected() -> None:
    """Exceeding the depth, token, macro or regex limit by one makes a condition invalid."""
    deep = CONDITION_DEPTH_MAX + 1
    assert "deep" in str(problem("(" * deep + "true" + ")" * deep))
    assert problem("true" + "&&true" * (CONDITION_TOKENS_MAX // 2 - 1)) is None
    assert "tokens; at most" in str(problem("true" + "&&true" * (CONDITION_TOKENS_MAX // 2)))
    macros = ["json.a.all(x, x > 1)"] * CONDITION_MACROS_MAX
    assert problem(" && ".join(macros)) is None
    assert "at most 8" in str(problem(" && ".join([*macros, "json.a.exists(x, true)"])))
    regexes = ['data.key.matches("a")'] * CONDITION_REGEXES_MAX
    assert problem(" || ".join(regexes)) is None
    assert "at most 4" in str(problem(" || ".join([*regexes, 'data.key.matches("b")'])))


@pytest.mark.parametrize(
    "pattern",
    [
        "(a{1000}){1000}",
        "(?:a{1000}){100}",
        "{1000}{1000}",
        "a{1000}{1000}",
        "((a{9}){9}){9}",
        "a{ 1000 }",
        "(?:abc)*{100}",
        "(?:(?:ab){3}c){50}",
        "[a-z]{60}",
        "a{1,1000}",
        "a{500,}",
        "[01]*1[01]{70}",
        r"\b{100}",
        r"\x41{300}",
        r"\w\w\w\w\w\w\w\w",
        r"(?:\w?){60}z",
        r"\pL{50}",
        r"\p{Greek}{100}",
        "a" * 300,
        "x{99999999999999999999}",
    ],
)
def test_expensive_regexes_are_rejected(pattern: str) -> None:
    """A regex that would take too long to compile or match exceeds the weight limit."""
    assert regex_weight(pattern) > REGEX_WEIGHT_MAX
    assert "has the weight" in str(problem(f"data.key.matches(r'{pattern}')"))


@pytest.mark.parametrize(
    "pattern",
    [
        "^orders/[0-9]+$",
        r"^\d{4}-\d{2}-\d{2}T\d{2}:\d{2}Z$",
        "(a+)+$",
        "(a|aa)*b",
        r"^[\w.]+@[\w.]+$",
        "(?i)^(north|south)-",
        "[0-9a-f]{8}-([0-9a-f]{4}-){3}[0-9a-f]{6}",
        r"[]\]^[:alpha:]-]{2}\{[^]]",
    ],
)
def test_ordinary_regexes_are_accepted(pattern: str) -> None:
    """Ordinary regexes pass, even with nested quantifiers, as the library never backtracks."""
    assert problem(f"data.key.matches(r'{pattern}')") is None


@pytest.mark.parametrize("pattern", [r"[\w[a]]{200}", "(?x)a {200}", "(?ix) a", "["])
def test_regex_of_unknown_weight_is_rejected(pattern: str) -> None:
    """A regex is rejected if its syntax hides what a quantifier repeats."""
    assert "regular expression" in str(problem(f"data.key.matches(r'{pattern}')"))


def test_string_concatenation_is_included_in_the_cost() -> None:
    """The estimate covers each step of a concatenation, and the macros that could make a string
    grow faster than linearly are rejected."""
    text = " + ".join(["data.value"] * 9) + ' == ""'
    assert cost(text, 1_000) >= 9 * 9 * 1_000
    assert cost(text, 1 << 20) > CONDITION_COST_MAX
    assert "costs too much" in str(evaluate_condition(text, written(b"x" * (1 << 20))))
    assert evaluate_condition('data.value + data.value != "x"', written(b"x" * (1 << 20))) is True
    for doubling in (
        '["a"].map(x, x + x).size() == 1',
        "json.a.all(x, json.b.all(y, true))",
        "json.a.exists(x, json.a.exists_one(y, x == y))",
    ):
        assert "is not supported" in str(problem(doubling))


def test_cost_grows_with_the_data_read() -> None:
    """Cost is linear in the data size, unless a macro reads a value from outside its list, which
    multiplies that value's size by the list's length."""
    near = "json.items.all(item, item.n > 1)"
    far = "json.items.all(item, item.n > json.main)"
    assert cost('data.value.contains("x")', 2_000_000) < 2.1 * cost(
        'data.value.contains("x")', 1_000_000
    )
    assert cost(near, 20_000, 2_000) < 2.1 * cost(near, 10_000, 1_000)
    assert cost(far, 20_000, 2_000) > 3.5 * cost(far, 10_000, 1_000)
    assert cost(far, 10_000, 1_000) > 10_000 * 1_000


def test_cost_estimate_is_an_upper_bound() -> None:
    """Comparing each list element with an outside value never touches more bytes than estimated."""
    text = "json.items.exists(item, item == json.main && item.size() == json.main.size())"
    random = Random(5)
    for _ in range(50):
        items = ["x" * random.randrange(200) for _ in range(random.randrange(100))]
        main = "x" * random.randrange(2_000)
        touched = sum(min(len(item), len(main)) + len(item) + len(main) for item in items)
        sizes = {"items": sum(map(len, items)) + len(items), "main": len(main)}
        assert estimated(text, sizes, len(items)) >= touched


def test_condition_fails_on_an_event_that_costs_too_much() -> None:
    """A condition that fails for its cost on a long list and string still works on small values."""
    text = "json.items.exists(item, item == json.main && json.main.contains(item))"
    large = {"items": ["x"] * 5_000, "main": "y" * 20_000}
    found = str(evaluate_condition(text, written(large)))
    assert found.startswith("costs too much for this event:")
    assert evaluate_condition(text, written({"items": ["x", "y"], "main": "y"})) is True
    assert evaluate_condition(f'data.key == "other" && {text}', written(large)) is False


def test_clauses_share_one_cost_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clauses that each fit the cost limit fail when their total exceeds it."""
    one = '!json.a.contains("b")'
    delivery = written({"a": "x" * 10_000})
    monkeypatch.setattr(facts, "CONDITION_COST_MAX", 5 * cost(one, 10_000))
    assert evaluate_condition(one, delivery) is True
    assert evaluate_condition(" && ".join([one] * 4), delivery) is True
    assert "costs too much" in str(evaluate_condition(" && ".join([one] * 6), delivery))


def test_only_referenced_fields_are_passed_to_the_library() -> None:
    """A condition on the key is not charged for the event's large value."""
    large = written(b"x" * (1 << 20))
    assert clause("data.key == 'a' || has(data.value)").reads == [
        Read("data", "key"),
        Read("data", "value"),
    ]
    assert evaluate_condition('data.key.matches("^orders/.*[0-9]{3}$")', large) is False
    assert evaluate_condition('data.key.contains("orders") && data.version == 1', large) is True


def test_threads_can_share_a_condition() -> None:
    """A condition keeps no state between events, so several threads can evaluate it at once."""
    shared = Condition("json.n == event.revision * 0 + json.twin && json.items.all(i, i == json.n)")
    deliveries = [
        written({"n": number, "twin": number, "items": [number] * 50}) for number in range(40)
    ]
    wrong = written({"n": 1, "twin": 2, "items": []})

    def evaluate(number: int) -> list[bool | ConditionFailed]:
        return [shared.decide(delivery) for delivery in [*deliveries, wrong]]

    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(evaluate, range(8)))
    assert results == [[*[True] * 40, False]] * 8
