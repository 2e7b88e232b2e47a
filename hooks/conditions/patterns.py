"""Regular expressions of conditions and schemas: cost estimates, and matching for conditions.

Both use Rust's `regex` crate. It matches in time proportional to the length of the string
times the size of the pattern, with counted repetitions unrolled. Pure code, no I/O.

Each estimate splits the pattern into *atoms* (characters, escapes and sets), gives each a weight,
and multiplies by the repetitions. So `a{100}` weighs a hundred times as much as `a`.
"""

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from hooks.conditions.expression import ExpressionError
from hooks.limits import CONDITION_REGEXES_MAX, CONDITIONS_CACHED_MAX

_CHARACTER_WEIGHT: Final = 8
_CLASS_WEIGHTS: Final = (
    (re.compile(r"\\[wWpP]"), 256),  # letters of all scripts: about 250 microseconds each
    (re.compile(r"\\[bBdDsS]"), 64),
)
_VERBOSE_FLAG: Final = re.compile(r"\(\?[A-Za-z-]*x")
_REGEX_PART: Final = re.compile(
    r"""(?P<escape>\\(?:[pP](?:\{[^{}]*\}|.)|[xuU]\{[^{}]*\}|b\{[a-z-]*\}|.))
    |(?P<set>\[\^?\]?(?:\\.|\[:\^?[a-z]+:\]|[^\[\]\\])*\])
    |(?P<open>\()|(?P<close>\))
    |(?P<count>\{[^{}]*\})
    |(?P<again>[*+?])
    |(?P<character>.)""",
    re.VERBOSE | re.DOTALL,
)
_IGNORE_CASE: Final = re.compile(r"\(\?[A-Za-z-]*i[A-Za-z-]*[:)]")
# A class that may cover much of Unicode: a negated one, a property, or a range to a high character.
_WIDE_CLASS: Final = re.compile(r"\\[DSWpPuUx]|\[:\^|-[^\x00-\u1fff]")
_SWAP_CASE_FLAG: Final = str.maketrans("iU", "Ui")
_PERL_CLASS: Final = re.compile(r"\\[dDsSwW]")
# An atom that may match characters outside ASCII.
_MULTIBYTE: Final = re.compile(r"^\.|^\[\^|\\[DsSWuUx]|[^\x00-\x7f]")


def regex_weight(pattern: str) -> int:
    """Return the weight of a condition's pattern (docs/reference/conditions.md). Raises
    ExpressionError if it is unclear what a counted repetition repeats."""

    def weigh(atom: str) -> int:
        classes = sum(len(wide.findall(atom)) * each for wide, each in _CLASS_WEIGHTS)
        return len(atom) * _CHARACTER_WEIGHT + classes

    return _unrolled_weight(pattern, weigh, _CHARACTER_WEIGHT)


def state_count(pattern: str) -> int:
    """Return how many states a match may visit for each byte. Raises as `regex_weight`."""
    return _unrolled_weight(pattern, lambda atom: 1, 1)


def schema_compile_us(pattern: str) -> int:
    """Return an upper estimate of the microseconds that a schema's pattern takes to compile, apart
    from `folds_wide_class`. Raises as `regex_weight`."""

    def weigh(atom: str) -> int:
        return 600 * atom.lower().count("\\p") + (10 if _MULTIBYTE.search(atom) else 1)

    # The library parses the whole pattern again for each class that it translates from ECMA 262.
    translation = len(_PERL_CLASS.findall(pattern)) * len(pattern)
    folding = 20 * len(pattern) if _IGNORE_CASE.search(pattern) else 0
    return _unrolled_weight(pattern, weigh, 1) + translation + folding


def folds_wide_class(pattern: str) -> bool:
    """Check whether `(?i)` may apply to a class of most of Unicode: each takes 5 ms to compile."""
    return bool(_IGNORE_CASE.search(pattern) and _WIDE_CLASS.search(pattern))


def without_case_folding(pattern: str) -> str:
    """Return a pattern that is valid if this one is, and quick to compile: the flag `i` is swapped
    with `U`, which only makes repetitions lazy."""
    if not folds_wide_class(pattern):
        return pattern
    characters = list(pattern)
    for part in _REGEX_PART.finditer(pattern):
        if part.lastgroup == "open" and (flags := _IGNORE_CASE.match(pattern, part.start())):
            characters[flags.start() : flags.end()] = flags[0].translate(_SWAP_CASE_FLAG)
    return "".join(characters)


def matches(text: str, pattern: str) -> bool:
    """Evaluate CEL's `text.matches(pattern)`. Hot path."""
    return _matcher(pattern)(text)


def regex_problem(pattern: str) -> str | None:
    """Return why a pattern is invalid, or None."""
    from pydantic_core import SchemaError

    try:
        _matcher(without_case_folding(pattern))
    except SchemaError as error:
        return str(error).rpartition("error: ")[2]
    return None


@lru_cache(CONDITIONS_CACHED_MAX * CONDITION_REGEXES_MAX)
def _matcher(pattern: str) -> Callable[[object], bool]:
    """Compile a pattern with Rust's `regex` crate, which pydantic exposes."""
    from pydantic_core import SchemaValidator, core_schema

    schema = core_schema.str_schema(pattern=pattern, regex_engine="rust-regex")
    return SchemaValidator(schema).isinstance_python


def _unrolled_weight(pattern: str, weigh: Callable[[str], int], operator: int) -> int:
    """Sum the weights of all atoms, multiplied by their counted repetitions. A group or a `*`, `+`
    or `?` weighs `operator`."""
    if _VERBOSE_FLAG.search(pattern):
        raise ExpressionError('the mode "(?x)" of regular expressions is not supported')
    groups = [0]  # the weight so far of the whole pattern and of each open group
    atom = operator  # the weight of what a repetition would repeat
    for found in _REGEX_PART.finditer(pattern):
        kind, text = found.lastgroup, found.group()
        if kind == "open":
            groups.append(0)
            atom = operator
        elif kind == "close" and len(groups) > 1:
            atom = groups.pop() + operator
            groups[-1] += atom
        elif kind == "count":
            count = max(map(_count, re.findall("[0-9]+", text)), default=1)
            groups[-1] += atom * (count - 1)
            atom *= count
        elif kind == "again":
            groups[-1] += operator
        elif text == "[":
            raise ExpressionError(
                'a nested character class or an unescaped "[" in a regular expression'
            )
        else:
            atom = weigh(text)
            groups[-1] += atom
    return sum(groups)


def _count(digits: str) -> int:
    return max(1, int(digits)) if len(digits) <= 6 else 10**6
