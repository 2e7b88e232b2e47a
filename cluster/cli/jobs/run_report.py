"""The text of `cluster workflow show`: a run's fields, its entries, and its waterfall.

On a terminal it fits 80 columns, and uneventful entries are folded. A pipe gets every entry, with
each value whole and on one line.
"""

import textwrap
import time
from collections.abc import Iterator
from typing import Final

from cluster.cli import jobs
from cluster.cli.console.output import Brief, Output, cell
from cluster.cli.console.table import width_of
from cluster.cli.console.times import show_time
from cluster.cli.jobs.run_rows import COMPENSATION, Fields, Row, entry_rows, fold
from cluster.cli.jobs.waterfall import clip, rounded_duration, waterfall
from cluster.core.system.terminal import count_of, escape_line
from tremula.events.calls import DECLINED
from tremula.values import exact_json

WIDTH: Final = 80
INDENT: Final = "    "


def print_run(out: Output, run: Fields) -> None:
    """Print a timeline that has the field `job`, and the `jobs` of its children."""
    job = run["job"]
    now_ms = time.time_ns() // 1_000_000
    fields = {name: value for name, value in _fields(run, now_ms).items() if value}
    name_width = max(map(len, fields)) + 2
    for name, value in fields.items():
        text = name.ljust(name_width) + cell(value, whole=not out.is_interactive)
        _print_wrapped(out, text, " " * name_width)
    jobs.note_if_stuck(out, job)
    if job.get("is_trimmed"):
        jobs.print_trimmed(out, "input, steps, result, errors and log of this run")
        return
    out.line("")
    rows = list(entry_rows(run["entries"], job["ended_ms"] or now_ms))
    folded = list(fold(rows))
    for row in folded if out.is_interactive else rows:
        _print_row(out, row)
    for failure in job["failures"]:
        out.line(f"\nattempt {failure['number']}, {show_time(failure['ended_ms'])}")
        for line in [*failure["error"].splitlines(), *failure["log"].splitlines()]:
            _print_wrapped(out, f"  {line}", INDENT)
    if rows:
        out.line("")
        for line in waterfall(job, folded, now_ms):
            out.line(line)
    if out.is_interactive and len(folded) < len(rows):
        out.note("a pipe and --json get every entry")


def state_of(run: Fields) -> str:
    if run["is_cancelling"]:
        return "cancelling"
    return "waiting" if run["is_waiting"] else str(run["state"])


def _fields(run: Fields, now_ms: int) -> dict[str, object]:
    job = run["job"]
    length_ms = max(0, (job["ended_ms"] or now_ms) - job["submitted_ms"])
    return {
        "run": f"{run['name']}/{run['run_id']}"
        if run.get("run_id")
        else run["unique_key"] or run["name"],
        "job": run["id"],
        "state": state_of(run),
        "parent": run["parent"] and f"job {run['parent']} of {run['parent_queue']}",
        "submitted": show_time(job["submitted_ms"]),
        "ended": job["ended_ms"] and show_time(job["ended_ms"]),
        "duration": job["started_ms"] and rounded_duration(length_ms),
        "deadline": run.get("deadline_ms") and show_time(run["deadline_ms"]),
        "kept until": job["forgotten_ms"] and show_time(job["forgotten_ms"]),
        "tags": job["tags"],
        "ignored": run.get("ignored_starts") and _ignored_starts(run),
        "status": run["status"] is not None and _format(run["status"]),
        "retry": run.get("is_compensated") and "only with --force, because it has cleaned up",
        "restarts": run["restarts"],
        "signals": ", ".join(f"{name} ({n} buffered)" for name, n in run["signals"].items()),
        "input": job["payload"],
        "result": job["result"] is not None and _format(job["result"]),
    }


def _ignored_starts(run: Fields) -> str:
    starts = count_of(run["ignored_starts"], "start")
    return f"{starts} with the same id, last at {show_time(run['last_ignored_ms'])}"


def _print_row(out: Output, row: Row) -> None:
    entry = row.entry
    heading = f"{show_time(row.spans[0].from_ms)}  {row.kind} {cell(row.name)}: {row.state}"
    if entry and entry["attempts"] > 1:
        heading += f" after {entry['attempts']} attempts"
    if COMPENSATION in row.marks:
        heading += f" ({COMPENSATION})"
    _print_wrapped(out, heading, INDENT)
    if entry is None:
        return
    for text in _details(entry, row.state):
        line = INDENT + cell(Brief(text, WIDTH), whole=not out.is_interactive)
        out.line(clip(line, WIDTH) if out.is_interactive else line)
    if entry.get("warning"):
        for line in textwrap.wrap(
            f"warning: {cell(entry['warning'], whole=True)}", WIDTH - len(INDENT)
        ):
            _print_wrapped(out, INDENT + line, INDENT)


def _print_wrapped(out: Output, text: str, indent: str) -> None:
    if not out.is_interactive:
        out.line(text)
        return
    text = escape_line(text.expandtabs())
    width = WIDTH // max(map(width_of, f" {text}"))  # a character may take two cells
    for line in textwrap.wrap(text, width, subsequent_indent=indent, break_on_hyphens=False):
        out.line(line)


def _details(entry: Fields, state: str) -> Iterator[str]:
    """Yield the lines below an entry's heading."""
    call = entry.get("call")
    if call and call["id"]:
        key = f" with key {call['key']}" if call["key"] else ""
        yield f"to hook {call['handler']}: {call['topic']}{key}, event {call['id']}"
    if entry.get("is_after_exception"):
        yield "handles an exception from outside of steps"
    for failure in entry["failures"]:
        yield f"attempt {failure['attempt']}: {failure['error']}"
    if entry["error"] and not entry["failures"]:
        yield f"error: {entry['error']}"
    for kind, name, key, *_ in entry["sources"]:
        yield f"for {kind} {name}" + (f" with key {key}" if key else "")
    if entry["state"] == "waiting" and entry["due_ms"]:
        yield f"until {show_time(entry['due_ms'])}"
    if event := entry["event"]:
        yield f"received {event['topic']}: {_format(event['content'])}"
    if entry["result"] is not None:
        label = "exception" if (entry["kind"], entry["state"]) == ("step", "failed") else "result"
        if state == DECLINED:
            label = "reason and details"
        yield f"{label}: {_format(entry['result'])}"
    if children := entry["children"]:
        yield "{completed:,} of {total:,} completed, {failed:,} failed".format_map(children)
        for child in children["jobs"]:
            outcome = _summary(child["error"] or "") or cell(child["result"] or "", whole=True)
            yield "job {id} {queue}/{name}: {state}".format_map(child) + (
                outcome and f", {outcome}"
            )


def _format(value: object) -> str:
    if isinstance(value, bytes):
        return cell(value, whole=True)
    return exact_json.dumps(value, ensure_ascii=False)


def _summary(error: str) -> str:
    """Return the line of an error that names it: the last one of a traceback."""
    return error.rstrip().rpartition("\n")[2]
