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
    OMITTED = 2  # content that its class leaves out of its JSON, such as an excluded field
    LOST = 3  # other content, such as one of two keys that collide
    CORRUPTED = 4  # it would pass for something else, as a masked secret or base64 does


class ValueChanged(TypeError):
    """A reader would get another value, without an error."""

    def __init__(self, problem: str, severity: Severity = Severity.LOST) -> None:
        super().__init__(problem)
        self.severity = severity


class ValueRefused(ValueChanged, hazards.HazardError):
    """The same for a payload or the value of a key. Like a hazard, it is not retried."""

    kind = ""


def report(changes: list[ValueChanged], tolerated: Severity, hint: object) -> None:
    """Raise the worst change, or report it if it is tolerated."""
    worst = max(changes, key=lambda change: change.severity)
    if worst.severity > tolerated:
        raise worst
    undeclared = [each for each in changes if each.severity is not Severity.OMITTED]
    if not undeclared:
        return
    worst = max(undeclared, key=lambda change: change.severity)
    name = hint.__name__ if isinstance(hint, type) else hint
    summary = f"a value annotated as {name} is stored with a change"
    if worst.severity is Severity.CONVERTED:
        warn_once(f"{summary}: {worst}")
    else:
        message = (
            f"{summary}, and its reader would get other content: use plain containers with keys of"
            " one type, and validators that accept their own result unchanged"
        )
        hazards.report("incomplete_result", message, detail=str(worst))


@lru_cache(256)
def warn_once(message: str) -> None:
    log.warning(message)
