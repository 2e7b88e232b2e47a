"""Report a workflow function that reads its event loop's clock."""

from types import FrameType
from typing import Final

from tremula.values import hazards

# They need the clock. The simulator reads it for each request and each call of a fake.
_TIMER_LIBRARIES: Final = ("asyncio", "trio", "anyio", "async_timeout", "tremula", "simulation")


def warn_of_clock(caller: FrameType, clock: str, alternative: str) -> None:
    """`alternative` names the loop's own way to limit a wait."""
    module = caller.f_globals.get("__name__", "")
    if module.partition(".")[0] not in _TIMER_LIBRARIES:
        hazards.report(
            "loop_clock",
            f"{module}, line {caller.f_lineno}: {clock} differs in each replay, so a workflow"
            f" cannot measure its waits with it: use run.now, or {alternative}",
        )
