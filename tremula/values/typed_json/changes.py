"""The ways in which a value can arrive changed, and the warnings about them."""

import logging
from enum import IntEnum
from functools import lru_cache
from typing import Final

from tremula.values import hazards

log: Final = logging.getLogger("tremula.jobs")


class Severity(IntEnum):
    """How much of a value changes. A writer tolerates changes up to one of these."""

    NONE = 0
    CONVERTED = 1  # the same content in another class, as a UUID under `str`
    LOST = 2  # some content, such as an excluded field
    CORRUPTED = 3  # it would pass for something else, as a masked secret or base64 does


class ValueChanged(TypeError):
    """A reader would get another value, without an error."""

    def __init__(self, problem: str, severity: Severity = Severity.LOST) -> None:
        super().__init__(problem)
        self.severity = severity


def report(changes: list[ValueChanged], tolerated: Severity, hint: object) -> None:
    """Raise the worst change, or report it if it is tolerated."""
    worst = max(changes, key=lambda change: change.severity)
    if worst.severity > tolerated:
        raise worst
    name = hint.__name__ if isinstance(hint, type) else hint
    summary = f"a value annotated as {name} is stored with a change"
    if worst.severity is Severity.CONVERTED:
        warn_once(f"{summary}: {worst}")
    else:
        message = f"{summary}, and loses content: annotate its exact type, and use plain fields"
        hazards.report("incomplete_result", message, detail=str(worst))


@lru_cache(256)
def warn_once(message: str) -> None:
    log.warning(message)
