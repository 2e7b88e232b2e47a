"""Start and replace runners, and give each call to one. Subclasses choose which.

A *runner* is a process for user code, which a `Child` represents here. It is forked from a
*template*, a process that stands for one version of that code. A *call* is one attempt of a hook
or a job. Calls that find no process wait, and a periodic check places them.

When a process with several calls dies, the culprit is often unknown, so no attempt counts as
failed. The calls become *suspects*, and run in *isolated* processes next time, where a fault is
certain. A process in which sync code was interrupted is *tainted*: it finishes its calls, and is
replaced.
"""

from abc import ABC, abstractmethod
from collections.abc import Hashable
from math import inf
from typing import Final

import trio

from tremula.jobs.states import RESTART_NOTE
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.loading.program import WorkerError
from tremula.runtime.processes.process_tree import describe_status
from tremula.runtime.supervisor.call import Fate, SupervisedCall
from tremula.runtime.supervisor.child import Child, Observer
from tremula.runtime.supervisor.settings import ProcessLimits
from tremula.runtime.supervisor.tainted import TaintedProcesses
from tremula.runtime.supervisor.template import START_FACTOR, START_S_MAX, Template

CHECK_INTERVAL_S: Final = 0.05
SUSPECTS_MAX: Final = 10_000  # remembered jobs or handlers whose shared process has died


class Pool(ABC):
    """Cancelling the nursery kills its processes."""

    isolated_max: int
    child_class: type[Child] = Child

    def __init__(
        self, limits: ProcessLimits, nursery: trio.Nursery, observer: Observer | None = None
    ) -> None:
        self.template: Template | None = None  # its owner closes it
        self.children: list[Child] = []
        self.can_start = True  # whether the last new process became ready
        self.restarts = 0  # processes that have died, or were killed for an attempt
        self._limits = limits
        self._nursery = nursery
        self._observer = observer or Observer()
        self._general: list[Child] = []  # those that may get any call
        self._isolated: list[Child] = []
        self._waiting: dict[SupervisedCall, None] = {}
        self._suspects: dict[Hashable, None] = {}  # until one of their attempts ends normally
        self._tainted = TaintedProcesses()
        self._backoff_s = limits.restart_s_first
        self._fork_at = -inf  # no process starts earlier, because the last one has failed to
        self._is_closing = False
        self._has_work = trio.Event()
        nursery.start_soon(self._check_children)

    async def switch_to(self, template: Template) -> None:
        """Use this code for new calls, once a process has started with it. Raises WorkerError."""
        first = self._fork(template)
        began = trio.current_time()
        try:
            await first.started.wait()
        except trio.Cancelled:
            first.kill()
            raise
        took_s = template.import_s + trio.current_time() - began
        template.start_s_max = self._limits.start_s_min + START_FACTOR * took_s
        if not first.is_ready:
            raise WorkerError("a process did not start; see the error above")
        self.use(template, first)

    def use(self, template: Template, first: Child | None = None) -> None:
        """Use this code for new calls. Running ones finish with the old code."""
        for child in self.children:
            if child is not first:
                child.retire()
        self.template = template
        self.can_start = True
        self._fork_at = -inf
        self._general = [child for child in self.children if child is first]
        self._has_work.set()

    def start(self, call: SupervisedCall) -> None:
        """Run a call. It never ends before this returns. Hot path."""
        if not self._place(call):
            call.cut()
            self._waiting[call] = None
        self._has_work.set()

    def stop(self, call: SupervisedCall, kill_after_s: float) -> None:
        """Interrupt a call, and kill its process unless it ends in time."""
        if call in self._waiting:
            del self._waiting[call]
            return call.on_end(None)
        for child in self.children:
            if call.id in child.calls:
                return child.stop(call, kill_after_s)
        call.is_stopped = True  # its process has just ended, so it must not be repeated
        call.is_overdue = False

    def is_suspect(self, subject: Hashable) -> bool:
        """Return whether the next attempt of a job or a handler is isolated."""
        return subject in self._suspects

    async def close(self) -> None:
        """Let all processes exit, and wait for them."""
        self._is_closing = True
        children = list(self.children)
        for child in children:
            child.retire(trio.current_effective_deadline() - trio.current_time())
        self._has_work.set()
        for child in children:
            await child.ended.wait()

    def kill(self) -> None:
        for child in self.children:
            child.kill()

    # --- for subclasses ---

    @abstractmethod
    def _choose(self, call: SupervisedCall) -> Child | None:
        """Return a process for a call that is no suspect, or None if it must wait."""

    @abstractmethod
    def _repeat(self, call: SupervisedCall, fate: Fate) -> None:
        """Deal with a call that has no outcome through no known fault of its own."""

    def _tend(self) -> bool:
        """Do periodic work, and return whether there is more."""
        self._place_waiting()
        return bool(self._waiting)

    def _grow(self, group: list[Child]) -> Child | None:
        """Add a process to a group, if one can start now."""
        if self.template is None or trio.current_time() < self._fork_at:
            return None
        try:
            group.append(self._fork(self.template))
        except OSError as error:
            log.error("cannot start a process: %s", error)
            self._back_off()
            return None
        return group[-1]

    def _add_suspect(self, call: SupervisedCall) -> None:
        self._suspects[call.subject] = None
        if len(self._suspects) > SUSPECTS_MAX:
            del self._suspects[next(iter(self._suspects))]

    # --- calls ---

    def _place(self, call: SupervisedCall) -> bool:
        """Give a call to a process. Return False if it has to wait."""
        if self._tainted.children and self._tainted.delays(call):
            return False
        if call.is_suspect or (self._suspects and call.subject in self._suspects):
            child = next((each for each in self._isolated if each.is_idle), None)
            if child is None and len(self._isolated) < self.isolated_max:
                child = self._grow(self._isolated)
            if child is not None:
                child.is_shared = False
        else:
            child = self._choose(call)
        if child is not None:
            child.add(call)
        return child is not None

    def _place_waiting(self) -> None:
        self._waiting = {call: None for call in self._waiting if not self._place(call)}

    def _on_end(
        self, child: Child, call: SupervisedCall, outcome: Outcome | None, fate: Fate
    ) -> None:
        """Update the suspects, and then report a call's outcome or repeat it. Hot path."""
        if call.was_interrupted and fate is Fate.RETURNED and child.is_tainted:
            self._retire_if_tainted(child)
            self._tainted.blame(child, call)
            # Isolate code that keeps tainting processes, before those fill the pool.
            if len(self._tainted.blamed_on(call)) > 1:
                self._add_suspect(call)
        elif fate is Fate.AT_FAULT and child.is_shared:
            self._add_suspect(call)
        elif fate is Fate.RETURNED and child in self._isolated:
            if child.is_ready:  # otherwise the call was withdrawn, and proves nothing
                self._suspects.pop(call.subject, None)
            self._place_waiting()
            if child.is_idle and sum(each.is_idle for each in self._isolated) > 1:
                child.retire()
        if fate is Fate.RETURNED or fate is Fate.AT_FAULT:
            call.on_end(outcome)
        elif fate is Fate.TAKEN_BACK:
            self.start(call)
        else:
            if call.job_id is not None and fate is not Fate.NOT_STARTED:
                status = describe_status(child.keeper.status)
                call.report(f"{RESTART_NOTE}: its process has ended ({status})\n", None)
            self._repeat(call, fate)

    # --- processes ---

    def _fork(self, template: Template) -> Child:
        child = self.child_class(template, self._limits, self._observer, self._on_end)
        self.children.append(child)
        self._nursery.start_soon(self._serve, child, template)
        self._has_work.set()
        return child

    async def _serve(self, child: Child, template: Template) -> None:
        """Follow a process from its start to its end, and then settle the calls that it had."""
        allowed_s = template.start_s_max
        async with trio.open_nursery() as nursery:
            nursery.start_soon(child.run)
            await child.started.wait()
            if template is self.template and child.is_ready:
                self.can_start = True
                self._backoff_s = self._limits.restart_s_first
            elif template is self.template and not child.was_dismissed:
                self._on_failed_start(child, allowed_s)
        self._tainted.discard(child)
        for group in (self.children, self._general, self._isolated):
            if child in group:
                group.remove(child)
        if child.calls or not child.was_dismissed:
            self.restarts += 1
            self._observer.on_death(child)
        child.end_calls()
        self._has_work.set()

    def _retire_if_tainted(self, child: Child) -> None:
        if child.is_tainted and child not in self._tainted.children:
            self._tainted.add(child)
            child.retire()
            if child.is_shared:
                self._observer.on_taint(child)

    def _on_failed_start(self, child: Child, allowed_s: float) -> None:
        self._back_off()
        child.template.start_s_max = min(2 * allowed_s, START_S_MAX)  # it may just be slow
        self._observer.on_failed_start(allowed_s)

    def _back_off(self) -> None:
        self.can_start = False
        self._fork_at = trio.current_time() + self._backoff_s
        self._backoff_s = min(2 * self._backoff_s, self._limits.restart_s_max)

    async def _check_children(self) -> None:
        """Poll only while there is something to check, so that an idle node sleeps."""
        while True:
            await self._has_work.wait()
            await trio.sleep(CHECK_INTERVAL_S)
            now = trio.current_time()
            for child in self.children:
                child.check(now)
                self._retire_if_tainted(child)
            if not (self._tend() or any(each.needs_checks for each in self.children)):
                self._has_work = trio.Event()
