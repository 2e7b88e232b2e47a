"""Draw a run as a waterfall of 80 columns."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from cluster.cli.console.output import cell
from cluster.cli.console.table import width_of
from cluster.cli.jobs.run_rows import COMPENSATION, MARKS, RETRIED, WORK, Fields, Row, child_row
from cluster.cli.jobs.time_axis import Span, TimeAxis
from cluster.core.system.terminal import count_of, escape_line
from tremula.workflows.entries import COMPLETED, FAILED

LABEL_WIDTH: Final = 26
TRACK_WIDTH: Final = 32
STATE_WIDTH: Final = 12
_UNITS_MS: Final = (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000))


def waterfall(job: Fields, folded: Sequence[Row], now_ms: int) -> Iterator[str]:
    """Yield the lines of the chart: the entries, their children, and the run's failed attempts."""
    rows = list(_with_children(folded, now_ms))
    for failure in job["failures"]:
        span = Span(failure["started_ms"] or failure["ended_ms"], failure["ended_ms"], True, True)
        row = Row("run", f"attempt {failure['number']}", FAILED, [span], [FAILED])
        earlier = [n for n, each in enumerate(rows, 1) if each.spans[0].from_ms <= span.to_ms]
        rows.insert(max(earlier, default=0), row)
    end_ms = max(job["submitted_ms"], job["ended_ms"] or now_ms)
    spans = [Span(job["submitted_ms"], end_ms), *(span for row in rows for span in row.spans)]
    if job["state"] == "running":  # a step may be running that is not recorded yet
        from_ms = max([job["started_ms"], *(span.to_ms for span in spans if span.to_ms < now_ms)])
        spans.append(Span(from_ms, max(from_ms, now_ms), is_idle=False))
    axis = TimeAxis(spans, TRACK_WIDTH)

    yield _line("", "", _scale(axis), "")
    for row in rows:
        label = f"{row.kind} {cell(row.name)}"
        yield _line(label, rounded_duration(row.length_ms), _track(axis, row), _outcome(row))
    yield "# work   - wait   x failed attempt"
    if axis.gaps:
        idle = rounded_duration(sum(gap.length_ms for gap in axis.gaps))
        gaps = f"{count_of(len(axis.gaps), 'idle gap')} of {idle}"
        yield f"~ {gaps}, shortened; the rest of the axis is {rounded_duration(axis.scaled_ms)}"
    marks = Counter(mark for row in rows for mark in row.marks)
    if marks:
        yield ", ".join(f"{mark}: {marks[mark]:,}" for mark in MARKS if marks[mark])


def _with_children(rows: Sequence[Row], now_ms: int) -> Iterator[Row]:
    for row in rows:
        yield row
        if row.entry and row.entry["children"]:
            children = (child_row(child, now_ms) for child in row.entry["children"]["jobs"])
            yield from filter(None, children)


def _line(label: str, length: str, track: str, outcome: str) -> str:
    label = clip(label, LABEL_WIDTH)
    padding = " " * (LABEL_WIDTH - width_of(label))
    return f"{label}{padding} {length:>5} |{track}| {outcome[:STATE_WIDTH]}".rstrip()


def _scale(axis: TimeAxis) -> str:
    """Mark the shortened gaps, or else state the length of the axis."""
    if not axis.gaps:
        return "0" + rounded_duration(axis.scaled_ms).rjust(axis.width - 1)
    cells = [" "] * axis.width
    for gap in axis.gaps:
        columns = axis.columns(gap)
        label = f"~{rounded_duration(gap.length_ms)}".ljust(len(columns), "~")
        if len(label) > len(columns):
            label = "~" * len(columns)
        cells[columns.start : columns.stop] = label
    return "".join(cells)


def _track(axis: TimeAxis, row: Row) -> str:
    cells = [" "] * axis.width
    is_call = row.kind in WORK and row.kind != "step"
    for span in row.spans:
        is_work = not span.is_idle or (is_call and row.state == COMPLETED)
        for column in axis.columns(span):
            if cells[column] != "#":
                cells[column] = "#" if is_work else "-"
    for span in row.spans:
        if span.has_failed:
            cells[axis.columns(span)[-1]] = "x"
    return "".join(cells)


def _outcome(row: Row) -> str:
    if row.state != COMPLETED:
        return row.state
    return next((mark for mark in (COMPENSATION, RETRIED) if mark in row.marks), "")


def clip(text: str, width: int) -> str:
    """Escape a line, and shorten it to a number of terminal cells."""
    text = escape_line(text)
    if width_of(text) <= width:
        return text
    text = text[: width - 1]
    while width_of(text) >= width:
        text = text[:-1]
    return text + "…"


def rounded_duration(ms: int) -> str:
    """Format a duration in at most five characters: `15ms`, `1.2s`, `3d`."""
    for unit, size_ms in _UNITS_MS:
        if ms >= size_ms:
            digits = 1 if ms < 10 * size_ms else 0
            return f"{round(ms / size_ms, digits):g}{unit}"
    return f"{ms}ms"
