"""Find the parts of a well-formed clause that fail for every event. Pure code, no I/O."""

from collections.abc import Iterator
from typing import Final

from hooks.conditions.clauses import TIME_METHODS, VARIABLES
from hooks.conditions.corrections import correct
from hooks.conditions.expression import Expression, tokenize
from hooks.conditions.library import CelProgram, EvaluationError, type_problem

_PARSERS: Final = ("double", "duration", "int", "timestamp", "uint", *TIME_METHODS)


def find_problems(expression: Expression) -> Iterator[str]:
    """Yield type errors, and literals that are not valid times, durations, numbers or zones."""
    if problem := type_problem("".join(expression.words())):
        yield problem
    for index, name, close in expression.calls():
        receiver = ""
        if name in TIME_METHODS:
            receiver, path = "timestamp(0).", expression.path_ending_at(index - 2)
            if path and path[0] in VARIABLES:
                value = ".".join(path)
                yield f"{value} is not a timestamp; write timestamp({value}).{name}(...)"
        if name in _PARSERS and close == index + 3 and expression.tokens[index + 2].kind == "text":
            call = expression.source_of(index, close + 1)
            try:
                CelProgram("".join(correct(tokenize(receiver + call)))).run({})
            except EvaluationError as error:
                yield f"{call}: {error}"
