"""Keep a worker's functions registered with its queue.

A worker also runs without that, as on a cluster of an earlier release: it then applies the
`Policy` of each function itself.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from math import inf
from typing import TYPE_CHECKING, Any, Final

from tremula.client.api.groups.competing import BACKOFF_S
from tremula.client.api.jobs.function_limits import FunctionLimits
from tremula.client.api.jobs.handle import log
from tremula.client.api.requesting import Requesting
from tremula.client.connection.call import is_permanent
from tremula.errors import DiskFull, TremulaError
from tremula.lazy_imports import trio

if TYPE_CHECKING:
    from tremula.jobs.definition import Policy

RETRY_S: Final = 10.0
"""After a refusal, because an upgrade may be confirmed, or an owner may release its names."""
_TOO_OLD: Final = ("unknown_operation", "unknown_request")


class Registration:
    """The functions of one member of a queue."""

    def __init__(self, requesting: Requesting, queue: str, member: str) -> None:
        self.limits = FunctionLimits()
        self.is_accepted = False  # so the cluster enforces the limits
        self._requesting = requesting
        self._queue = queue
        self._member = member
        self._options: dict[str, Any] = {}  # by name
        self._functions: list[dict[str, Any]] = []
        self._due_at = inf
        self._reported: str | None = None
        self._sending = trio.Lock()

    @property
    def is_due(self) -> bool:
        return self._due_at <= trio.current_time() or self._sending.locked()

    def set_functions(self, policies: Mapping[str | None, Policy], slots: int) -> None:
        self.limits.set_functions(policies, slots)
        self._options = {
            name: json.loads(each.defaults) for name, each in policies.items() if name is not None
        }
        self.update()

    def update(self) -> bool:
        """Return whether a function or its limit has changed, which makes the registration due."""
        functions = []
        for name, options in self._options.items():
            function = {"name": name, "options": options}
            if leases_max := self.limits.leases_max(name):
                function["concurrency"] = leases_max
            functions.append(function)
        if functions == self._functions:
            return False
        self._functions = functions
        self._due_at = -inf
        return True

    def on_joined(self) -> None:
        """A registration ends with the member's session."""
        self.is_accepted = False
        if self._functions:
            self._due_at = -inf

    async def send_if_due(self) -> None:
        async with self._sending:
            if self._due_at <= trio.current_time():
                self._due_at = inf
                retry_s = await self._send()
                self._due_at = min(self._due_at, trio.current_time() + retry_s)

    async def _send(self) -> float:
        """Return the seconds after which it must be sent again."""
        arguments = [self._queue, self._member, self._functions]
        try:
            refused = await self._requesting.request("job.define", arguments)
        except TremulaError as error:
            if not (is_permanent(error) or isinstance(error, DiskFull)):  # work frees the disk
                await trio.sleep(BACKOFF_S)
                return 0
            if error.code in _TOO_OLD:
                self._report_old_cluster()
            elif error.code not in ("unknown_member", "unknown_queue", "closed"):  # a fetch notices
                self._report(str(error))
            return RETRY_S
        self.is_accepted = True
        if not refused:
            self._reported = None
            return inf
        owners = ", ".join(f'"{name}" belongs to {owner}' for name, owner in refused.items())
        self._report(
            f"{owners}. Use another name or that identity, or stop its workers and run"
            f" `cluster queue definitions {self._queue} --prune`"
        )
        return RETRY_S

    def _report_old_cluster(self) -> None:
        if any(each["options"] for each in self._functions):
            self._report("upgrade all members, and run `cluster upgrade confirm`")

    def _report(self, problem: str) -> None:
        if problem != self._reported:
            self._reported = problem
            text = "jobs submitted by name to %s may lack the options of their functions: %s"
            log.warning(text, self._queue, problem)
