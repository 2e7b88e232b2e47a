"""The text of `cluster workflow show`, for runs that would take days on a real node."""

import re
from contextlib import redirect_stderr, redirect_stdout
from io import TextIOWrapper
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.cli.console.output import Output
from cluster.cli.console.table import width_of
from cluster.cli.jobs.run_report import print_run
from tests.cluster.cli.console.pseudo_terminal import OUR_SEQUENCES, controls_in, on_terminal

DAY_MS = 86_400_000
START_MS = 1_700_000_000_000


def completed_run(*steps: tuple[str, str, int]) -> dict[str, Any]:
    """Return a run whose entries follow each other. Each has a kind, a name and a length."""
    entries = []
    now_ms = START_MS
    for kind, name, length_ms in steps:
        entries.append({
            "kind": kind, "name": name, "state": "completed", "attempts": 1, "started_ms": now_ms,
            "ended_ms": now_ms + length_ms, "failures": [], "sources": [],
            **dict.fromkeys(("error", "event", "result", "children")),
        })  # fmt: skip
        now_ms += length_ms
    job = {
        "state": "completed", "submitted_ms": START_MS, "started_ms": START_MS, "ended_ms": now_ms,
        "forgotten_ms": now_ms + DAY_MS, "tags": [], "payload": None, "result": None,
        "failures": [],
    }  # fmt: skip
    return {
        "id": 7, "name": "order", "run_id": "42", "state": "completed", "is_waiting": False,
        "is_cancelling": False, "parent": None, "status": None, "restarts": 0, "signals": {},
        "entries": entries, "job": job,
    }  # fmt: skip


def show(run: dict[str, Any]) -> str:
    """Return the output on a terminal, which must be harmless and fit 80 columns."""

    def write(terminal: TextIOWrapper) -> None:
        with redirect_stdout(terminal), redirect_stderr(terminal):
            print_run(Output(as_json=False), run)

    text = OUR_SEQUENCES.sub("", on_terminal(write))
    assert controls_in(text) == set()
    assert max(map(width_of, text.splitlines())) <= 80, text
    return text


def test_a_wait_of_three_days_leaves_room_for_the_steps() -> None:
    """The steps keep their proportions, and the chart says what it has shortened."""
    run = completed_run(
        ("step", "charge", 400), ("wait", "approval", 3 * DAY_MS), ("step", "ship", 200)
    )
    assert show(run).splitlines()[-6:] == [
        "                                 |                   ~3d          |",
        "step charge                400ms |###################             |",
        "wait approval                 3d |                   ---          |",
        "step ship                  200ms |                      ##########|",
        "# work   - wait   x failed attempt",
        "~ 1 idle gap of 3d, shortened; the rest of the axis is 600ms",
    ]


def test_a_long_step_stays_to_scale() -> None:
    """Only idle time is shortened."""
    shown = show(completed_run(("step", "render", DAY_MS), ("step", "mail", 10)))
    assert "#" * 32 in shown
    assert "shortened" not in shown


def test_a_thousand_steps_fit_on_a_screen() -> None:
    """The slow step and the retried one keep their rows."""
    steps = [("step", f"row#{n}", 9_000 if n == 300 else 10) for n in range(1, 1_001)]
    run = completed_run(*steps)
    run["entries"][699]["attempts"] = 2
    shown = show(run)
    assert len(shown.splitlines()) <= 24
    assert re.findall(r"^(\S.*?) +\S+ \|", shown, re.MULTILINE) == [
        "299 steps row", "step row#300", "399 steps row", "step row#700", "300 steps row",
    ]  # fmt: skip


def test_user_text_stays_text() -> None:
    """It moves no cursor, and wide characters stay within the 80 columns."""
    text = "\x1b[2J\r\u202e\t\n" + "漢字" * 60
    run = completed_run(("step", text, 10))
    failure = {"attempt": 1, "number": 1, "error": text, "log": text, "ended_ms": START_MS + 5}
    run["entries"][0].update(failures=[failure], result=text, warning=text)
    run["job"].update(tags=[text], payload=text, failures=[{**failure, "started_ms": START_MS}])
    run.update(run_id=text, status=text, signals={text: 1})
    assert "漢字" in show(run)


_LENGTHS_MS = st.sampled_from([0, 1, 999, 1_000, 59_999, 3 * DAY_MS, 400 * DAY_MS])


@given(st.lists(st.tuples(st.sampled_from(["step", "sleep"]), st.just("s"), _LENGTHS_MS)))
def test_every_row_has_a_bar_on_the_same_axis(steps: list[tuple[str, str, int]]) -> None:
    """This includes entries without a length, and more gaps than columns."""
    tracks = re.findall(r"^\S.{32}\|(.*)\|", show(completed_run(*steps)), re.MULTILINE)
    assert bool(tracks) == bool(steps)
    assert all(len(track) == 32 and track.strip() for track in tracks)


def test_a_pipe_gets_what_a_terminal_gets(capsys: pytest.CaptureFixture[str]) -> None:
    """With nothing to fold or to wrap, even the lines are the same."""
    run = completed_run(("step", "book", 5))
    run["entries"][0] |= {"state": "failed", "error": "effects refused: vetoed"}
    run["job"]["tags"] = ["gift"]
    print_run(Output(as_json=False), run)
    piped = capsys.readouterr().out
    assert piped == show(run)
    assert "refused: 1" in piped
