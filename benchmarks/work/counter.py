"""Count the bytecode instructions, calls and SQL statements of each function of the product."""

import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Final

import apsw

MEASURES: Final = ("instructions", "calls", "statements")
Work = dict[str, dict[str, float]]
"""The counts for one operation, by measure and then by "module:function"."""

_PRODUCT: Final = frozenset(("cluster", "hooks", "pubsub", "tremula"))
# A real node has a handler host in place of the last one.
_HARNESS: Final = ("__main__", "benchmarks.", "simulation.", "hooks.handlers.inprocess")
_EXCLUDED: Final = (
    # The simulator's checks call functions of the product.
    *("Archive.record", "AttemptRecorder.", "Cluster._settle", "ScenarioRun._poll"),
    *("Observer.check", "Observer._check"),
    "EventIndex.run",  # postpones its work, so that any share of it may fall into a run
    "SeriesWatch._run",  # polls in real time
)
"""The prefixes of the functions that are left out, together with all that they call."""


class _Tally:
    """The work of one function, and of the libraries that it calls."""

    def __init__(self) -> None:
        self.instructions = 0
        self.calls = 0
        self.statements = 0

    def trace(self, frame: FrameType, event: str, argument: object) -> None:
        if event == "opcode":
            self.instructions += 1


class WorkCounter:
    """Traces Python frames. A frame's trace function also identifies the tally that it adds to."""

    def __init__(self) -> None:
        self._tallies: defaultdict[str, _Tally] = defaultdict(_Tally)
        self._excluded = _Tally()

    def trace_threads(self) -> None:
        """Count in this thread, and in those that start later."""
        threading.settrace(self._on_call)
        sys.settrace(self._on_call)

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Count during the block, with the statements of all connections that are open now."""
        for connection in apsw.connections():
            connection.trace_v2(apsw.SQLITE_TRACE_STMT, self._on_statement)
        self.trace_threads()
        try:
            yield
        finally:
            sys.settrace(None)
            threading.settrace(None)

    def take(self, operations: int) -> Work:
        """Return the work per operation, and start again from zero."""
        work: Work = {measure: {} for measure in MEASURES}
        for name, tally in self._tallies.copy().items():
            for measure in MEASURES:
                if count := getattr(tally, measure):
                    work[measure][name] = count / operations
                    setattr(tally, measure, 0)
        return work

    def _on_call(self, frame: FrameType, event: str, argument: object) -> Any:
        tally = self._choose_tally(frame)
        if tally is None:
            return None
        tally.calls += 1
        frame.f_trace = tally.trace  # before `f_trace_opcodes`
        frame.f_trace_lines = False
        frame.f_trace_opcodes = tally is not self._excluded
        return frame.f_trace

    def _choose_tally(self, frame: FrameType) -> _Tally | None:
        caller = _tally_of(frame.f_back)
        code = frame.f_code
        if caller is self._excluded or code.co_qualname.startswith(_EXCLUDED):
            return self._excluded
        module = frame.f_globals.get("__name__", "")
        if module.startswith(_HARNESS):
            return None
        if module.partition(".")[0] in _PRODUCT:
            return self._tallies[f"{module}:{code.co_qualname.partition('.<locals>')[0]}"]
        return caller

    def _on_statement(self, details: object) -> None:
        tally = _tally_of(sys._getframe(1))
        if tally is not None:
            tally.statements += 1


def _tally_of(frame: FrameType | None) -> _Tally | None:
    return None if frame is None else getattr(frame.f_trace, "__self__", None)
