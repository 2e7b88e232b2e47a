"""Record a wait or start children, and return the outcome once the journal has it."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Final

from tremula.effects import Effect
from tremula.errors import Rejected
from tremula.events.event import ERASED_TEXT, Event
from tremula.handlers.exceptions import GiveUp
from tremula.limits.workflows import CHILDREN_STARTED_MAX
from tremula.workflows.journal import Journal
from tremula.workflows.types import Message, On, StepFailed

PAGE_BYTES: Final = 512 * 1024  # of the children in one request, unless the first is larger


async def wait(
    journal: Journal, sources: Sequence[On], timeout_ms: int | None, look_back: bool, name: str
) -> Message | None:
    while name not in journal.entries or (entry := await journal.settled(name))["state"] == "ready":
        afters = [journal.cursors.get(on, journal.since) if look_back else None for on in sources]
        if refused := journal.entries.get(name, {}).get("revision"):  # it exceeded the quota
            afters = [max(at or 0, refused - 1) for at in afters]
        wire = [
            [on.kind, on.name, on.of_key, at, at] for on, at in zip(sources, afters, strict=True)
        ]
        await _record_wait(journal, name, wire, timeout_ms)
    recorded = [On(*source[:3]) for source in entry["sources"]]
    for on in recorded:
        if on.kind == "event":  # re-inserted, because a restart keeps the most recent
            journal.cursors[on] = max(
                journal.cursors.pop(on, journal.since), entry["revision"] or 0
            )
    if entry["source"] is None:
        return None
    if entry["event"] is None:
        raise journal.stop(GiveUp(f'this worker has no grant to read what "{name}" has received'))
    event = Event(*entry["event"][: len(Event._fields)])
    return Message(recorded[entry["source"]], event.topic, event.key, event)


async def _record_wait(
    journal: Journal, name: str, sources: list[Any], timeout_ms: int | None
) -> None:
    while True:
        try:
            number, state = await journal.send("workflow.wait", name, sources, timeout_ms)
            break
        except Rejected as error:
            if error.reason != "too_costly":
                raise
        for source in sources:
            if source[0] == "event" and source[4] is not None:
                source[4] = await _search(journal, source[1], source[2], source[4])
    journal.entries[name] = {"number": number, "state": state}
    if state != "waiting":
        await journal.load(number - 1, 1)


async def _search(journal: Journal, pattern: str, key: str | None, after: int) -> int:
    """Return the revision before the first match in the event index, or else the newest."""
    wanted = {"pattern": pattern} | ({} if key is None else {"key": key})
    cursor = after + 1
    while True:
        events, cursor, newest = await journal.read("events.query", wanted, cursor, 1)
        if events or cursor is None:
            return int(events[0][0] - 1 if events else newest)


async def join(
    journal: Journal, jobs: list[Effect], hint: Any, return_exceptions: bool, name: str
) -> list[Any]:
    if not jobs and name not in journal.entries:
        return []
    counts = journal.entries.get(name, {}).get("children", {"started": 0, "total": len(jobs)})
    started = counts["started"]
    while started < counts["total"] and journal.state_of(name) in ("ready", "waiting"):
        page = _page(jobs[started : started + CHILDREN_STARTED_MAX])
        arguments = (journal.units(page), name, started, len(jobs))
        number, state = await journal.send("workflow.spawn", *arguments)
        journal.entries[name] = {"number": number, "state": state}
        started += len(page)
    address = (journal.queue, journal.job_id, (await journal.settled(name))["number"])
    children: list[Any] = []
    while len(children) < counts["total"]:
        after = children[-1]["id"] if children else 0
        if not (more := await journal.read("workflow.children", *address, after)):
            raise journal.stop(GiveUp("another worker has restarted the run"))
        children += more
    results = [_outcome(journal, name, child, hint) for child in children]
    for result in () if return_exceptions else results:
        if isinstance(result, StepFailed):
            raise result
    return results


def _page(jobs: list[Effect]) -> list[Effect]:
    size = 0
    for position, job in enumerate(jobs):
        size += job.size_bytes
        if position and size > PAGE_BYTES:
            return jobs[:position]
    return jobs


def _outcome(journal: Journal, name: str, child: dict[str, Any], hint: Any) -> Any:
    label, result, error = f"job {child['id']}", child["result"], child["error"]
    if child["state"] != "completed":
        return StepFailed(name, f"{label} is {child['state']}" + (f": {error}" if error else ""))
    if error is not None:
        reason = "was erased" if error == ERASED_TEXT else "needs the grant jobs.read for its queue"
        raise journal.stop(GiveUp(f"the result of {label} {reason}"))
    if not isinstance(result, str):
        return result
    return journal.decode(f"the result of {label}", json.loads(result), hint)
