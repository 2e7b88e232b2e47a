"""Compare a figure with its target, and with its published value."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Target:
    """What the project aims for. With a regression bound, only that can fail a run."""

    goal: float
    regression: float | None = None
    is_maximum: bool = False

    def fails(self, value: float) -> bool:
        return not self._meets(value, self.goal if self.regression is None else self.regression)

    def verdict(self, value: float) -> str:
        """Return the target, and how `value` compares with it."""
        text = f"{'<=' if self.is_maximum else '>='} {self.goal:g}"
        if self.regression is None:
            return f"{text}  MISSED" if self.fails(value) else text
        if not self._meets(value, self.goal):
            text += " not met"
        text += f", regression bound {self.regression:g}"
        return f"{text}  REGRESSED" if self.fails(value) else text

    def _meets(self, value: float, bound: float) -> bool:
        return value <= bound if self.is_maximum else value >= bound


def at_least(goal: float, *, regression: float | None = None) -> Target:
    return Target(goal, regression)


def at_most(goal: float, *, regression: float | None = None) -> Target:
    return Target(goal, regression, is_maximum=True)
