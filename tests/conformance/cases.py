"""Cases that need no client of their own, so that the fake and the simulator can run them too."""

from pathlib import Path
from typing import Final, NamedTuple
from uuid import UUID

from tests.conformance.functions import Deposit
from tremula import Effect, publish, submit

NO_THREADS: Final = ("fake", "simulator")  # nothing could interrupt sync code there
OVERRAN: Final = ["began", "finally", "saw TimedOut"]


class Case(NamedTuple):
    """A job or an event for one of functions.py, and what must happen."""

    name: str
    trace: list[str]
    payload: object = None
    failure: tuple[str, ...] = ()  # parts of its dead letter; without any, it must succeed
    is_hook: bool = False
    not_in: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.name}-fails" if self.failure else self.name

    def start(self, trace: Path) -> Effect:
        trace.write_text("")
        headers = {"trace": str(trace)}
        if self.is_hook:
            return publish(f"case.{self.name}", self.payload or b"", headers=headers)
        return submit("typed", self.name, self.payload, headers=headers)

    def was_cut_short(self, trace: Path) -> bool:
        """On a busy machine, a function may miss its time limit's start or its grace period."""
        overruns = self.trace[:2] == OVERRAN[:2]
        return overruns and len(trace.read_text().splitlines()) < len(self.trace)

    def check(self, trace: Path, dead_letter: object) -> None:
        lines = trace.read_text().splitlines()
        assert lines == self.trace, (self.name, lines, dead_letter)
        assert bool(dead_letter) == bool(self.failure), (self.name, dead_letter)
        assert all(part in str(dead_letter) for part in self.failure), (self.name, dead_letter)


CASES: Final = [
    Case("send.sms", ["sms"]),
    Case("send.fax", ["any"]),
    Case("post", [*["saw Busy"] * 7, "ledger"]),
    Case("frozen_error", ["saw Busy"]),
    Case("after_startup", ["started"], not_in=("fake", "simulator")),
    Case("overruns", OVERRAN, failure=("200",), not_in=NO_THREADS),
    Case("overruns_on_trio", OVERRAN, failure=("200",), not_in=("fake",)),
    Case("overruns_on_asyncio", OVERRAN, failure=("200",), not_in=("fake",)),
    Case("pays", ["refund"], not_in=NO_THREADS),
    Case("pays_on_trio", ["refund"], not_in=NO_THREADS),
    Case("pays_on_asyncio", ["refund"], not_in=NO_THREADS),
    Case("has_a_fatal_step", ["saw ZeroDivisionError"], failure=("division",), not_in=("fake",)),
    Case("credit", ["7 250"], Deposit(UUID(int=7), 250), is_hook=True),
    Case(
        "credit",
        ["saw Refused"],
        {"id": UUID(int=7), "cents": "x"},
        failure=("cents",),
        is_hook=True,
    ),
    Case("snoozes", ["attempt 1", "attempt 1"], is_hook=True),
    Case("returns_give_up", ["saw GiveUp"], failure=("no such account",), is_hook=True),
    Case("raises", ["saw KeyError"], failure=("KeyError",), is_hook=True),
    Case("hook_overruns", OVERRAN, failure=("200",), is_hook=True, not_in=NO_THREADS),
    Case("falls_back_on_trio", OVERRAN[:2], is_hook=True, not_in=("fake",)),
    Case("falls_back", OVERRAN[:2], is_hook=True, not_in=("fake",)),
]
