"""`cluster job follow`: print a job's live output until it ends."""

import json

from cluster.cli.console.outcome import Failure
from cluster.cli.console.output import Output
from tremula.client.api.jobs import COMPLETED, TrioJobHandle
from tremula.jobs.updates import Transcript, Update


async def follow_job(out: Output, job: TrioJobHandle) -> None:
    """Print updates as they come. A pipe cannot take text back, so it gets its text at the end."""
    transcript, screen = Transcript(), _Screen(out)
    async for update in job.follow():
        transcript.add(update)
        if out.as_json:
            out.json_line(update._asdict())
        elif out.is_interactive:
            screen.show(update)
    if not (out.as_json or out.is_interactive):
        out.raw(transcript.text().encode(errors="replace"))
    if transcript.state != COMPLETED:
        await job.wait()  # raises JobFailed, with the job's error
    if transcript.has_gap:
        raise Failure(f"the output of job {job.id} is incomplete: a part has expired or was erased")


class _Screen:
    """Shows text on a terminal, and all other updates on lines of their own."""

    def __init__(self, out: Output) -> None:
        self._out = out
        self._epoch: int | None = None
        self._is_in_line = False

    def show(self, update: Update) -> None:
        if update.kind in ("text", "value") and update.epoch != self._epoch:
            self._epoch = update.epoch
            self._end_line()
            if update.step is not None:
                self._out.note(f"step {update.step}:")
        if update.kind == "text":
            self._out.raw(update.value.encode(errors="replace"))
            self._is_in_line = not update.value.endswith("\n")
            return
        self._end_line()
        if update.kind == "value":
            self._out.line(json.dumps(update.value, ensure_ascii=False))
        elif update.kind == "status":
            self._out.note(f"status: {json.dumps(update.value, ensure_ascii=False)}")
        elif update.kind == "drop":
            subject = "the job" if update.step is None else f"step {update.step}"
            self._out.note(f"this start of {subject} did not commit: ignore its output", "yellow")
        elif update.kind == "gap":
            self._out.note("some output has expired or was erased", "yellow")

    def _end_line(self) -> None:
        if self._is_in_line:
            self._out.raw(b"\n")
        self._is_in_line = False
