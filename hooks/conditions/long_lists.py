"""Evaluate macros in slices, because the library stops after 10,000 iterations in one evaluation.

Each macro first runs separately, on one slice of its list at a time. The clause then runs with a
macro of the same kind over the results of the slices, so CEL's rules for errors still apply. Pure
code, no I/O.
"""

from collections.abc import Mapping
from typing import Any, Final

from hooks.conditions.clauses import Clause
from hooks.conditions.corrections import SLICE_VARIABLES, correct
from hooks.conditions.library import CelProgram, EvaluationError, adapt
from hooks.conditions.variables import Variables

ITERATIONS_MAX: Final = 9_999


class SlicedProgram:
    """A clause whose macros may iterate over any number of elements."""

    def __init__(self, clause: Clause) -> None:
        self._macros: list[tuple[str, tuple[str, ...], CelProgram]] = []
        words = correct(clause.expression)
        macros = [macro for macro in clause.macros if macro.path]
        for name, macro in zip(SLICE_VARIABLES, reversed(macros), strict=False):
            close = clause.expression.pairs[macro.index + 1]
            arguments = "".join(words[macro.index + 2 : close])
            if macro.name == "exists_one":
                source = f"{name}.map({arguments}, true)"  # one `true` for each match
            else:
                source = f"[{name}.{macro.name}({arguments})]"
            self._macros.append((name, macro.path, CelProgram(source)))
            words[macro.index - 2 * len(macro.path) : close + 1] = [f" {name}.{macro.name}(x, x)"]
        self._program = CelProgram("".join(words))

    def run(self, inputs: Mapping[str, object], variables: Variables) -> Any:
        """Like `CelProgram.run`. The lists themselves come from `variables`."""
        results: dict[str, list[object]] = {}
        failure: EvaluationError | None = None
        for name, path, program in self._macros:
            collection = variables.at(path)
            if not isinstance(collection, list | tuple | dict):
                results[name] = [None]  # fails like an error, unless another result decides
                failure = EvaluationError(f"{'.'.join(path)} is not a list or a map")
                continue
            elements, results[name] = list(collection), []
            for start in range(0, len(elements), ITERATIONS_MAX):
                part = adapt(elements[start : start + ITERATIONS_MAX])
                try:
                    results[name] += program.run({**inputs, name: part})[:2]
                except EvaluationError as error:
                    results[name].append(None)
                    failure = failure or error
        try:
            return self._program.run({**inputs, **results})
        except EvaluationError as error:
            raise failure or error from None
