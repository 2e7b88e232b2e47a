"""The report of a failed run: its random options, and each node's last events and log lines."""

from collections.abc import Iterable, Sequence

from simulation.trace import Trace, TraceEntry

ENTRIES_KEPT = 2_000
ENTRIES_SHOWN = 100
LOG_LINES_SHOWN = 30
NODE_COLUMN = 28


class FailureReport:
    """A readable account of one run."""

    def __init__(self, names: Sequence[str]) -> None:
        self.trace = Trace(ENTRIES_KEPT)
        self.option_lines: list[str] = []
        self.ended_s = 0.0
        self._names = names

    def lines(self) -> list[str]:
        moments = [moment for moment in self.trace.entries if moment.kind != "log"]
        logged = [m for m in self.trace.entries if m.kind == "log" and m.now_s < self.ended_s]
        return [
            *self.option_lines,
            "",
            *_table(moments[-ENTRIES_SHOWN:], self._names),
            "",
            *(f"{moment.now_s:9.4f}  {moment.what}" for moment in logged[-LOG_LINES_SHOWN:]),
            "",
            f"ended at {self.ended_s:.4f} virtual s; trace {self.trace.fingerprint}",
        ]


def _table(moments: Iterable[TraceEntry], names: Sequence[str]) -> list[str]:
    """Format one line per trace entry: its time, a column for each node, and a last column for
    entries of no node. That one is not truncated, because log events are most useful whole."""
    lines = [f"{'time':>9}  " + "".join(f"{name:<{NODE_COLUMN}}" for name in names) + "log, faults"]
    for moment in moments:
        what = " ".join(moment.what.split())
        if moment.who in names:
            if len(what) >= NODE_COLUMN:
                what = f"{what[: NODE_COLUMN - 2]}…"
            column = names.index(moment.who)
        else:
            what, column = f"{moment.who}: {what}", len(names)
        lines.append(f"{moment.now_s:9.4f}  {' ' * NODE_COLUMN * column}{what}")
    return lines
