"""Keep a worker's functions registered with its queue.

The request `job.define` gives the cluster each function's default options, concurrency and
schedules, so that they also apply to jobs that are submitted by name. It is sent again after the
worker rejoins, when a function or a limit changes, and some time after a refusal.

A worker also runs while that is refused: it then applies the `Policy` of each function itself.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tremula.client.api.groups.competing import BACKOFF_S
from tremula.client.api.jobs.function_limits import FunctionLimits
from tremula.client.api.jobs.handle import log
from tremula.client.api.requesting import Requesting
from tremula.client.connection.call import is_permanent
from tremula.errors import DiskFull, TremulaError
from tremula.jobs.periodic import decode_schedules
from tremula.lazy_imports import trio

if TYPE_CHECKING:
    from tremula.jobs.definition import Policy

RETRY_S: Final = 10.0
"""The delay after a refusal. Meanwhile a name may be released."""
_CHECK_POLL_S: Final = 0.05
_CHECK_TIMEOUT_S: Final = 2.0
_REFUSES_SCHEDULES: Final = ("forbidden", "vetoed", "limit_exceeded", "malformed")
_ARGUMENTS_BEFORE_RENAMES: Final = 5


class Deployment(NamedTuple):
    """Lets the cluster end the schedules of a queue whose last function was removed."""

    program: str  # the same for all versions of a worker's code
    queues: list[str]  # all that this version serves


class Registration:
    """The functions of one member of a queue."""

    def __init__(self, requesting: Requesting, queue: str, member: str) -> None:
        self.limits = FunctionLimits()
        self.is_accepted = False  # so the cluster enforces the limits
        self._requesting = requesting
        self._queue = queue
        self._member = member
        self._declared: list[dict[str, Any]] | None = None  # None: it registers nothing
        self._functions: list[dict[str, Any]] = []  # the same, with their present limits
        self._deployment: Deployment | None = None
        self._renames: dict[str, Any] = {}  # the former queues and names of functions
        self._rename_problem: str | None = None
        self._is_new_code = False  # the cluster has not accepted it yet
        self._schedule_problem: str | None = None
        self._due_at = inf
        self._reported: str | None = None
        self._sending = trio.Lock()

    @property
    def is_due(self) -> bool:
        return self._due_at <= trio.current_time() or self._sending.locked()

    def set_functions(
        self, policies: Mapping[str | None, Policy], slots: int, deployment: Deployment | None
    ) -> None:
        self.limits.set_functions(policies, slots)
        if not policies and self._declared is None:
            return  # A function without a decorator must not remove the definitions of others.
        declared = [_function(name, each) for name, each in policies.items() if name is not None]
        former = ((name, each.former_address) for name, each in policies.items() if name)
        renames = {name: each for name, each in former if each}
        if (declared, deployment, renames) != (self._declared, self._deployment, self._renames):
            self._renames = renames
            self._declared = declared
            self._deployment = deployment
            self._is_new_code = True
            self._due_at = -inf
        self.update()

    def update(self) -> bool:
        """Return whether a function or its limit has changed, which makes the registration due."""
        functions = []
        for declared in self._declared or ():
            function = dict(declared)
            if leases_max := self.limits.leases_max(function["name"]):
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
        if self._declared is not None:
            self._due_at = -inf

    async def send_if_due(self) -> None:
        async with self._sending:
            if self._due_at <= trio.current_time():
                self._due_at = inf
                retry_s = await self._send()
                self._due_at = min(self._due_at, trio.current_time() + retry_s)

    async def _send(self) -> float:
        """Return the seconds after which it must be sent again."""
        declared = self._declared
        try:
            refused = await self._define_all(self._functions)
        except TremulaError as error:
            if not (is_permanent(error) or isinstance(error, DiskFull)):  # work frees the disk
                await trio.sleep(BACKOFF_S)
                return 0
            if error.code not in ("unknown_member", "unknown_queue", "closed"):  # a fetch notices
                self._report(str(error))
            return RETRY_S
        self.is_accepted = True
        self._is_new_code = self._declared is not declared
        if not refused:
            self._reported = None
            return RETRY_S if self._schedule_problem or self._rename_problem else inf
        owners = ", ".join(f'"{name}" belongs to {owner}' for name, owner in refused.items())
        self._report(
            f"{owners}. Use another name or that identity, or stop its workers and run"
            f" `cluster queue definitions {self._queue} --prune`"
        )
        return RETRY_S

    async def _define_all(self, functions: list[dict[str, Any]]) -> dict[str, str]:
        """Register the functions, without their schedules if those are refused.

        Return the names that belong to another identity, each with its owner.
        """
        if not any("schedules" in each for each in functions):
            self._schedule_problem = None
            return await self._define(functions)
        try:
            refused = await self._define(functions)
        except TremulaError as error:
            if error.code not in _REFUSES_SCHEDULES:
                raise
            self._report_schedules(str(error))
            return await self._define([_keeping_schedules(each) for each in functions])
        if self._is_new_code or self._schedule_problem:
            await self._check_schedules()
        return refused

    async def _define(self, functions: list[dict[str, Any]]) -> dict[str, str]:
        arguments: list[Any] = [self._queue, self._member, functions]
        if self._deployment is not None:
            program, queues = self._deployment
            # An old worker that registers again must not supersede a newer one.
            arguments += [program, queues if self._is_new_code else None]
        problem = None
        padded = [*arguments, None, None][:_ARGUMENTS_BEFORE_RENAMES]
        # If one rename is refused, the links that the cluster has must stay.
        for renames in (self._renames, dict.fromkeys(self._renames)) if self._renames else ():
            try:
                refused = await self._requesting.request("job.define", [*padded, renames])
                break
            except TremulaError as error:
                if error.code not in _REFUSES_SCHEDULES:
                    raise
                problem = problem or str(error)
        else:
            refused = await self._requesting.request("job.define", arguments)
        if problem not in (None, self._rename_problem):
            text = "new renames have no effect in the queue %s until the cluster accepts them: %s"
            log.error(text, self._queue, problem)
        self._rename_problem = problem
        return dict(refused)

    async def _check_schedules(self) -> None:
        """Wait briefly for the leader's verdict. `cluster doctor` reports a later one."""
        with trio.move_on_after(_CHECK_TIMEOUT_S):
            problems = None
            while problems is None:
                await trio.sleep(_CHECK_POLL_S)
                problems = await self._requesting.request("job.schedule_problems", [self._queue])
            text = "; ".join(f"{name}: {problem}" for name, problem in problems.items())
            self._report_schedules(text or None)

    def _report_schedules(self, problem: str | None) -> None:
        if problem not in (None, self._schedule_problem):
            log.error("the cluster refuses schedules of the queue %s: %s", self._queue, problem)
        self._schedule_problem = problem

    def _report(self, problem: str) -> None:
        if problem != self._reported:
            self._reported = problem
            text = "jobs submitted by name to %s may lack the options of their functions: %s"
            if any("schedules" in each for each in self._functions):
                text += ". Until then, their schedules are not registered either"
            log.warning(text, self._queue, problem)


def _function(name: str, policy: Policy) -> dict[str, Any]:
    function = {"name": name, "options": json.loads(policy.defaults)}
    if schedules := decode_schedules(policy.schedules):
        function["schedules"] = [list(each) for each in schedules]
    return function


def _keeping_schedules(function: dict[str, Any]) -> dict[str, Any]:
    """Return a function that leaves its schedules as the cluster has them."""
    return {**function, "schedules": None} if "schedules" in function else function
