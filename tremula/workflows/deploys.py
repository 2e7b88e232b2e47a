"""Match the code of a workflow with a journal that other code has written.

A run replays its journal, in which each step or wait has an entry under its name. After a deploy,
the code may have calls without an entry, and the journal may have entries that no call has reached
(`replay.unreached`). `look_ahead` is a dry run that checks whether the code will still reach one.
This module handles five cases:

- `run.patched` tells the code whether the run had passed that point before the deploy.
- A new wait takes over the entry of a removed wait for the same event or signal.
- A timeout that a journal of format 11 lacks happens again.
- A removed wait gives back its signal, so that another wait can receive it.
- A removed call to a hook is withdrawn, or reported if the hook was first.
"""

import json
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from tremula.workflows.calls import JournaledCall
from tremula.workflows.entries import CANCELLED, COMPLETED, READY, TIMED_OUT, WAITING, ReplayEntry
from tremula.workflows.journal import Journal
from tremula.workflows.replay import INTERRUPTION_MARGIN_S, PATCH_PREFIX
from tremula.workflows.runtimes.base import LoopRuntime
from tremula.workflows.types import LookAhead, On
from tremula.workflows.waits import WaitCall, sources_of, withdraw

_UNSEEN_COMMIT: Final = (
    "the hook has committed, but the code no longer makes this call, so the function never got its"
    " result. Keep a call's name while runs wait for it, or guard the change with run.patched"
)


class PatchCall(JournaledCall):
    """A call of `run.patched`. All calls with one name share an entry, and so the answer."""

    def __init__(self, journal: Journal, name: str, look_ahead: LookAhead) -> None:
        super().__init__(journal, PATCH_PREFIX + name, "step")
        self.is_cleanup = True  # so that any cancellation is left to the next call
        self._look_ahead = look_ahead

    async def start(self) -> None:
        result = json.dumps(not await self._has_passed())
        await self.record_instant_step(result)
        await self.journal.reload(self.name)  # another branch may have recorded it first

    async def _has_passed(self) -> bool:
        """Check whether an earlier attempt has recorded a call that comes after this one."""
        replay = self.journal.replay
        if not replay.unreached:
            return False
        if replay.recorded[-1].name in replay.unreached:
            return True
        # The others are either still to come, or were removed by an earlier deploy.
        comes_later = await self._look_ahead(set(replay.unreached))
        return self.is_in_branch if comes_later is None else comes_later

    async def result(self, entry: ReplayEntry) -> bool:
        return entry.result == "true"


async def adopt_replaced_wait(call: WaitCall, root: object, look_ahead: LookAhead) -> None:
    """Give a new wait the entry of the wait that it replaces, if there is one."""
    journal = call.journal
    replay = journal.replay
    for entry in list(replay.unreached.values()):
        if not _can_replace(call, entry):
            continue
        if replay.was_received(entry) and not replay.is_ahead_of(entry, (call.task, root)):
            continue  # the run has used this outcome at an earlier point
        if await look_ahead({entry.name}):
            continue  # the code still has that wait
        if entry.name not in replay.unreached:
            continue  # another branch has taken it meanwhile
        replay.reach(entry.name, call.task)
        await call.attempt.send("workflow.rename", entry.name, call.name)
        replay.rename(entry.name, call.name)
        journal.entries[call.name] = replace(journal.entries.pop(entry.name), name=call.name)
        return


def _can_replace(call: WaitCall, entry: ReplayEntry) -> bool:
    """Return whether a new wait shares a source with an entry, and could have its outcome."""
    sources = sources_of(entry)
    if not any(on in call.sources for on in sources):
        return False
    if entry.state == COMPLETED and entry.source is not None:
        return sources[entry.source] in call.sources
    if entry.state == TIMED_OUT or entry.is_interrupted:
        return call.timeout_ms is not None
    return entry.state in (WAITING, READY, CANCELLED)


async def repeat_unrecorded_timeout(
    call: JournaledCall, root: object, look_ahead: LookAhead
) -> None:
    """Let a timer interrupt a step before it starts, if one has done so under format 11.

    That release did not record such a step. The evidence is that the journal continues with a call
    to which the step's success does not lead.
    """
    runtime = call.attempt.runtime
    replay = call.journal.replay
    if not (isinstance(runtime, LoopRuntime) and runtime.has_timeout()):
        return
    ahead = (e for e in replay.unreached.values() if replay.is_ahead_of(e, (call.task, root)))
    following = next(ahead, None)
    if following is None or following.fingerprint is not None:
        return
    if await look_ahead({following.name}):
        return
    remaining_s = (runtime.next_timer() or 0) - runtime.now()
    await runtime.sleep(max(0, remaining_s) + INTERRUPTION_MARGIN_S)


async def release_signals(journal: Journal, names: Iterable[str], wanted: set[On] | None) -> None:
    """Withdraw those of these waits that would keep a wanted signal, or any, from the function."""
    for name in reversed(list(names)):  # each signal goes back to the front of the buffer
        entry = journal.entries[name]
        signals = {on for on in sources_of(entry) if on.kind == "signal"}
        if wanted is not None:
            signals &= wanted
        may_hold_one = signals and entry.state in (WAITING, COMPLETED)
        if may_hold_one and not journal.replay.was_received(entry):
            await withdraw(journal, name)


async def withdraw_unreached_calls(journal: Journal) -> None:
    """Keep hooks from committing unseen. A call that the code reaches after all is sent again."""
    for name in list(journal.replay.unreached):
        entry = journal.entries[name]
        if entry.kind == "call" and entry.state == WAITING:
            await withdraw(journal, name)


async def report_removed_calls(journal: Journal) -> None:
    """Warn of the commits that the function has not seen, once it can make no further call."""
    await withdraw_unreached_calls(journal)
    for name in journal.replay.unreached:
        entry = journal.entries[name]
        has_committed = entry.kind == "call" and entry.state == COMPLETED
        if has_committed and not journal.replay.was_received(entry):
            journal.warn(name, _UNSEEN_COMMIT)
