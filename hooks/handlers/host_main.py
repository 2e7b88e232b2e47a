"""The entry point of the processes in which a node runs Python handlers (its *handler host*).

`HostCode` starts this module. The process logic is in `tremula.runtime`, which workers use too. Its
`Role` says what this process has to do, and calls a `Site` for all that is specific to a node:
which code to import, how to create clients, and which limits apply.

A job's *isolation* says where it runs: "process" alone, "shared" with other jobs, or "none" in the
process of the hooks. Built-in handlers, such as webhooks, are wrapped as ordinary functions.
"""

import logging
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pkgutil import resolve_name
from typing import Any

from hooks.limits import HookLimits
from tremula.jobs.definition import Policy
from tremula.jobs.functions import WORKFLOW
from tremula.runtime.api.context import Clients, HookContext
from tremula.runtime.api.decorators import LOOP
from tremula.runtime.calls.context import JobContext
from tremula.runtime.calls.limits import within_limits
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.loading.decisions import decide_isolation
from tremula.runtime.loading.program import Handler, handlers_of_group
from tremula.runtime.loading.sources import CodeSources, load_code
from tremula.runtime.project import BY_FUNCTION, BY_PROJECT, Decision, current_variables
from tremula.runtime.runner.loops import TRIO
from tremula.runtime.runner.site import Site
from tremula.runtime.runner.template_main import Role, given_role
from tremula.runtime.tasks.callables import is_async
from tremula.shadowing import share_with_folders


class _Lazy:
    """A proxy that imports and calls a factory function when its result is first used."""

    def __init__(self, name: str, arguments: Mapping[str, Any]) -> None:
        self._open = cache(lambda: resolve_name(name)(TRIO.nursery, arguments))
        self._lock = threading.Lock()

    def __getattr__(self, name: str) -> Any:
        with self._lock:
            return getattr(self._open(), name)


class _NodeSite(Site):
    """Loads a node's code. `HostCode` sends the settings, and receives `details` in return."""

    adopts_orphans = False

    def __init__(self, role: Role) -> None:
        self._role = role
        self._settings = settings = role.read_settings()
        self._limits = limits = HookLimits(**settings["limits"])
        self._clients = settings["client"] and _Lazy(*settings["client"])
        self.modules = CodeSources(*settings["sources"]).modules
        self.outcome_bytes_max = limits.host_frame_bytes_max
        self.callback_s_max = limits.host_callbacks_ms_max / 1000
        self.callback_retry_s = limits.host_restart_ms_max / 1000

    def load(self) -> Sequence[Handler]:
        """Import the user's code, and return its functions with the built-in handlers."""
        handlers = self._import()
        for (queue, name), factory in self._settings["built_in"]:
            handlers.append(Handler(queue, name, _built_in(_Lazy(*factory)), Policy()))
        return handlers

    def clients(self, queue: str | None) -> Clients | None:
        clients: Clients | None = self._clients
        return clients

    def finish(self, context: HookContext, outcome: Outcome) -> Outcome:
        """Apply the node's limits to the outcome of a call."""
        return within_limits(outcome, self._limits, is_job=isinstance(context, JobContext))

    def _import(self) -> list[Handler]:
        sys.path += self._settings["paths"]
        share_with_folders(self._settings["paths"])
        code = load_code(CodeSources(*self._settings["sources"]), on_load=self._role.announce)
        functions = code.registry.functions
        job_ids = [each.handler_id for each in code.registry.found if each.serves_queue]
        isolation = {
            name: _on_node(functions[name], self._limits.job_processes_max) for name in job_ids
        }
        self.details = code.problems, code.files, current_variables()
        handlers = []
        for each in code.registry.found:
            name, declaration = each.handler_id, each.to_wire()
            handlers += handlers_of_group(code.registry.groups.get(name, ()), declaration)
            if name in functions:
                handlers.append(
                    Handler(None, name, functions[name], Policy(), declaration, isolation.get(name))
                )
        return handlers


def _on_node(job: object, processes_max: int) -> Decision:
    """Return a job's isolation, within the node's limit on processes."""
    isolation = decide_isolation(job)
    # Without a process for jobs, they run with the hooks. With only one, they all share it.
    limited = {0: "none", 1: "shared"}.get(processes_max)
    if limited == "none" or (limited and isolation.value != "none"):
        reason = f"job_processes_max is {processes_max}"
        if isolation.value != limited and isolation.reason in (BY_FUNCTION, BY_PROJECT):
            return Decision(limited, reason, f"isolation has no effect, because {reason}")
        return Decision(limited, reason)
    is_sync_workflow = hasattr(job, WORKFLOW) and not is_async(job)
    if is_sync_workflow and isolation.value == "process" and isolation.reason != BY_FUNCTION:
        # Workflows mostly wait for the cluster, so they share a process. It is separate from that
        # of the jobs, because killing it for one workflow must not make a job run again.
        return isolation._replace(value="workflows")
    return isolation


def _built_in(opened: _Lazy) -> Callable[..., Any]:
    async def run(context: HookContext, settings: Mapping[str, Any]) -> object:
        return await opened.run(context, settings)

    setattr(run, LOOP, "trio")
    return run


def _print_own_levels() -> None:
    """Print our warnings as `basicConfig` would, so that the node can log them at their level."""
    handler = logging.StreamHandler()
    handler.setLevel(logging.WARNING)
    handler.setFormatter(logging.Formatter(logging.BASIC_FORMAT))
    handler.addFilter(lambda _: not logging.root.handlers)  # or the user's code prints them
    logging.getLogger("tremula").addHandler(handler)


if __name__ == "__main__" and (given := given_role()):
    sys.stdout.reconfigure(line_buffering=True, errors="backslashreplace")  # type: ignore[union-attr]
    _print_own_levels()
    given.take(_NodeSite(given))
