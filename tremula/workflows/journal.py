"""A worker's copy of a run's journal during one attempt, and what it has yet to report.

The journal has an entry for each step, wait or group of children, from which a later attempt
replays their outcomes. Besides entries, the worker reports:

- *Receipts*: pairs of an entry's name and its position in the order in which the function got its
  outcomes. They travel with the next write.
- *Notes*: the run's status, tags, warnings and swallowed exceptions, which need their own requests.
"""

from collections.abc import Sequence
from contextlib import suppress
from math import ceil
from typing import Any, Final, NamedTuple

from tremula.errors import TremulaError
from tremula.limits.workflows import (
    JOURNAL_ENTRIES_MAX,
    RECEIPTS_MAX,
    RUN_WATCH_MS,
    WARNING_BYTES_MAX,
)
from tremula.values.encoding import shorten
from tremula.workflows.attempt import RunAttempt, log
from tremula.workflows.entries import RESTART_ENTRY, TIMER_PREFIX, WAITING, ReplayEntry
from tremula.workflows.replay import JournalReplay
from tremula.workflows.tags import RunTags
from tremula.workflows.types import On

_AFTER_ALL_ENTRIES: Final = 2**53


class Begun(NamedTuple):
    """The result of `workflow.begin`."""

    unique_key: str | None
    entries: int
    restarts: int
    is_cancelled: bool
    submitted_ms: int
    origin: int | None = None  # the revision of the event that started the run
    has_timers: bool = True  # always, and only here for the positions of the next fields
    has_all_steps: bool = False
    is_current: bool = False  # the cluster has entry version 16, and accepts what we record


class Journal:
    """The entries of a run by name."""

    def __init__(self, attempt: RunAttempt, begun: Sequence[Any]) -> None:
        self.attempt = attempt
        self.begun = Begun(*begun[: len(Begun._fields)])
        self.entries: dict[str, ReplayEntry] = {}
        self.replay = JournalReplay([])
        self.since = self.begun.origin or attempt.job_id  # waits see events after this revision
        self.cursors: dict[On, int] = {}  # the same for sources that a wait has consumed
        self.has_deadline = False
        self.retry_after_cleanup = True  # this and the next four: see cleanups.py
        self.has_cleanup_rule = False
        self.must_record_rule = False  # with the next write
        self.unmarked_cleanups: list[ReplayEntry] = []
        self.needs_force = False  # an earlier attempt has stopped the run after its cleanup
        self.status: str | None = None  # as the function has last set it
        self.tags = RunTags(attempt)
        self.receipts: list[tuple[str, int]] = []  # these go out with the next write
        self.swallowed: list[tuple[int, int]] = []  # marks, with the entries that follow them
        self._published_status: str | None = None
        self._warnings: list[tuple[str, str]] = []
        self._is_cancelling = self.begun.is_cancelled  # as of the last poll
        self._has_poll_failed = False

    async def load(self) -> None:
        """Read what earlier attempts have recorded."""
        if not self.begun.entries:
            return
        page = await self._read_page(after=0)
        while page["more"]:
            page = await self._read_page(after=page["entries"][-1]["number"])
        self._published_status = page.get("status")
        self.tags.stored.update(page.get("tags", ()))
        self.has_deadline = page.get("deadline_ms") is not None
        self.retry_after_cleanup = page.get("retry_after_cleanup", True)
        self.has_cleanup_rule = page.get("has_cleanup_rule", not self.retry_after_cleanup)
        self.needs_force = page.get("is_compensated", False)
        self.replay = JournalReplay(self.entries.values())
        restart = self.entries.get(RESTART_ENTRY)
        if restart is not None:
            self.since = restart.revision or self.since
            for kind, name, key, after, _ in restart.sources:
                self.cursors[On(kind, name, key)] = after

    async def reload(self, name: str) -> ReplayEntry:
        """Read one entry again."""
        await self._read_page(after=self.entries[name].number - 1, limit=1)
        return self.entries[name]

    async def _read_page(self, after: int, limit: int | None = None) -> Any:
        attempt = self.attempt
        page = await attempt.read("workflow.show", attempt.queue, attempt.job_id, after, limit)
        self._store_page(page)
        return page

    def _store_page(self, page: Any) -> None:
        if page.get("is_redacted"):
            raise self.attempt.give_up(
                "this worker has no grant for the event that started the run"
            )
        for row in page["entries"]:
            self.entries[row["name"]] = ReplayEntry.from_wire(row)

    async def poll(self, waiting: Sequence[str]) -> bool:
        """Reload those entries that have stopped waiting. Return whether the run is cancelled."""
        # A call to a hook has probably ended, so the same request reads the oldest one.
        calls = [self.entries[name] for name in waiting if self.entries[name].kind == "call"]
        after = min((each.number - 1 for each in calls), default=_AFTER_ALL_ENTRIES)
        arguments = [self.attempt.queue, self.attempt.job_id, after, 1]
        try:
            run = await self.attempt.runtime.request("workflow.show", arguments)
        except TremulaError:
            self._has_poll_failed = True
            return False  # no reason to abandon the steps that are running
        self._has_poll_failed = False
        self._is_cancelling = bool(run["is_cancelling"])
        if calls:
            self._store_page(run)
        for name in waiting:
            entry = self.entries[name]
            if entry.state == WAITING and entry.number not in run["waiting"]:
                await self.reload(name)
        return self._is_cancelling

    async def watch(self, waiting: Sequence[str], timeout_s: float = RUN_WATCH_MS / 1000) -> bool:
        """Return True as soon as `poll` may have news, or else False after a while."""
        attempt = self.attempt
        ends_at = attempt.runtime.now() + timeout_s
        entries = [self.entries[name] for name in waiting]
        numbers = [entry.number for entry in entries if entry.state == WAITING]
        timeout_ms = ceil(timeout_s * 1000)
        arguments = [attempt.queue, attempt.job_id, numbers, self._is_cancelling, timeout_ms]
        if not self._has_poll_failed:  # or the same news would arrive again and again
            with suppress(TremulaError):  # the caller then polls
                if await attempt.runtime.request("workflow.watch", arguments):
                    return True
        await attempt.runtime.sleep(max(0, ends_at - attempt.runtime.now()))
        return False

    @property
    def is_full(self) -> bool:
        """Whether the cluster would refuse another call. Timers have a limit of their own."""
        if len(self.entries) < JOURNAL_ENTRIES_MAX:
            return False
        timers = sum(name.startswith(TIMER_PREFIX) for name in self.entries)
        return len(self.entries) - timers >= JOURNAL_ENTRIES_MAX

    def receive(self, name: str) -> None:
        """Note that the function receives an entry's outcome now."""
        position = self.replay.receive(name)
        if position is not None:
            self.receipts.append((name, position))

    def take_receipts(self) -> list[tuple[str, int]]:
        taken = self.receipts[:RECEIPTS_MAX]
        del self.receipts[: len(taken)]
        return taken

    def warn(self, name: str, text: str, *, is_logged: bool = True) -> None:
        """Show a warning about an entry in the log and in the timeline, once."""
        entry = self.entries[name]
        text = shorten(text, WARNING_BYTES_MAX)
        if entry.warning != text:
            entry.warning = text
            if is_logged:
                log.warning('"%s" of run %d: %s', name, self.attempt.job_id, text)
            self._warnings.append((name, text))

    @property
    def has_notes(self) -> bool:
        """Whether there is more to report than the next write can carry."""
        return bool(self.tags.unsent) or self._needs_note

    @property
    def _needs_note(self) -> bool:
        has_news = self._warnings or self.swallowed or self._new_status()
        return bool(has_news) or len(self.receipts) > RECEIPTS_MAX

    async def send_notes(self, *, with_receipts: bool = False) -> None:
        """Record the notes, and optionally receipts that no write will carry."""
        if self.tags.unsent:
            await self.tags.send()
        while self._needs_note or (with_receipts and self.receipts):
            status = self._new_status()
            warnings = self._warnings[:RECEIPTS_MAX]
            del self._warnings[:RECEIPTS_MAX]
            arguments: list[object] = [self.take_receipts(), warnings, status]
            if self.swallowed:
                arguments += [None, self.swallowed[:RECEIPTS_MAX]]
                del self.swallowed[:RECEIPTS_MAX]
            await self.attempt.send("workflow.note", *arguments)
            self._published_status = status or self._published_status

    def _new_status(self) -> str | None:
        return None if self.status == self._published_status else self.status
