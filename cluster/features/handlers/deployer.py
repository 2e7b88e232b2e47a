"""Check the hooks that a worker declares, and deploy them in its name.

A *worker* is a user's process that connects to a node and runs hooks. For each hook, `accept`
parses the declaration, checks the worker's grants and who owns the name, and proposes
`hook.deploy`. That registers the hook's *policy*: its pattern, version and other replicated
settings.

Old and new code overlap during a rolling deploy, and only one policy is *active*. A worker's hook
that conflicts with it is *superseded*, and gets no events. The hook is *attended* while the active
policy has a worker. When it has none, `take_over_unattended` deploys this worker's policy again,
which is how a rollback works. *Predecessors* and *successors* in `deploys` are the handlers whose
backlog a hook takes over or has handed on, as after a rename.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import msgpack
import trio

from cluster.core.access.group_permissions import needs_for_handler
from cluster.core.access.rules import Needs
from cluster.core.machine.access.grants import Need, concealed, first_missing
from cluster.core.node.node import Node
from cluster.core.server.authorizer import Authorizer, LoggedMeta
from cluster.features.handlers import permissions
from cluster.features.handlers.ownership import affected_names, claim_refusal
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.python_settings import PythonSettings
from hooks.execution.membership.session import lease_clock_ms
from hooks.ports import Unavailable
from hooks.replicated import deploys, policies, registrations, worker_hooks
from hooks.workers.definitions import parse_declaration, predecessors_first
from tremula.errors import Forbidden, NoLeader, Stopping, TremulaError
from tremula.groups.worker_session import HookRefusal, Reason
from tremula.limits.events import NAME_BYTES_MAX
from tremula.runtime.tasks.callback_result import await_callback
from tremula.values.rejection import Rejection

_BARRIER_S: Final = 10.0
_REASONS: Final[dict[str, Reason]] = {
    "handler_in_use": "on_nodes",
    "handler_owned": "owned",
    "limit_exceeded": "limit_exceeded",
}


class Deployer:
    """Deploys the hooks of one worker."""

    def __init__(self, node: Node, authorizer: Authorizer) -> None:
        self._node = node
        self._authorizer = authorizer
        self._principal, self._grants = authorizer.admitted.principal, authorizer.admitted.grants
        self._unattended_ms: dict[str, int] = {}  # since when a superseded handler has no worker
        self._rollbacks: set[str] = set()  # handlers that were already superseded when deployed

    async def accept(
        self, hooks: list[dict[str, Any]], *, is_resumed: bool
    ) -> tuple[list[HandlerDefinition], list[HookRefusal]]:
        """Deploy hooks, and return those that the worker may run and why it may not run others.

        A worker that only reconnects replaces no policy: a newer one may have been deployed.
        """
        await self._catch_up()
        parsed, refusals = await self._parse(hooks)
        accepted = []
        for handler in predecessors_first(parsed):
            refusal = self._refusal(handler)
            if refusal is None and not (is_resumed and self._is_deployed(handler)):
                is_rollback = not is_resumed and not self._is_attended(handler)
                refusal = await self._deploy(handler, is_rollback=is_rollback)
                if refusal is None and not is_resumed and not self._is_active(handler):
                    self._rollbacks.add(handler.name)
            if refusal is None:
                accepted.append(handler)
            else:
                refusals.append(refusal)
            await trio.lowlevel.checkpoint()
        return accepted, refusals

    async def take_over_unattended(self, superseded: Sequence[HandlerDefinition]) -> None:
        """Deploy handlers again if the code that superseded them is gone. Call it regularly.

        This normally waits for a grace period, because the newer code's workers may only be
        restarting or reconnecting. Taking over then would undo their deploy and skip their events.
        There is no wait if this worker started after that deploy, which makes it a rollback, and
        the newer workers have stopped cleanly.
        """
        now_ms, before = lease_clock_ms(), self._unattended_ms
        unattended = [each for each in superseded if not self._is_attended(each)]
        self._unattended_ms = {each.name: before.get(each.name, now_ms) for each in unattended}
        self._rollbacks &= {each.name for each in superseded}
        for handler in unattended:
            if self._may_take_over(handler):
                await self._catch_up()
                if self._may_take_over(handler) and self._refusal(handler) is None:
                    await self._deploy(handler, is_rollback=True)
                del self._unattended_ms[handler.name]
                self._rollbacks.discard(handler.name)

    async def withdraw(self, member: str, handlers: Sequence[HandlerDefinition]) -> None:
        """Tell the cluster that the worker has stopped cleanly, so a rollback need not wait."""
        node = self._node
        names = [each.name for each in handlers if self._is_active(each)]
        if not names:
            return
        timeout_s = node.config.limits.hooks.settle_ms_max / 1000
        with trio.move_on_after(timeout_s), suppress(Unavailable):  # then the grace period applies
            await node.client.submit("hook.withdraw", [member, names, node.machine.revision])

    def _may_take_over(self, handler: HandlerDefinition) -> bool:
        name = handler.name
        if self._is_attended(handler):
            return False
        is_withdrawn = partial(worker_hooks.is_withdrawn, self._node.machine.connection)
        if name in self._rollbacks and all(map(is_withdrawn, self._active_names(handler))):
            return True
        grace_ms = self._node.config.limits.hooks.member_ttl_ms
        return lease_clock_ms() >= self._unattended_ms[name] + grace_ms

    async def _catch_up(self) -> None:
        """Wait until this node has applied all committed entries, so that checks are current."""
        error: object = NoLeader()
        with trio.move_on_after(_BARRIER_S):
            error = await await_callback(self._node.read_index)
        if isinstance(error, TremulaError):
            raise error

    async def _parse(
        self, hooks: list[dict[str, Any]]
    ) -> tuple[list[HandlerDefinition], list[HookRefusal]]:
        """Return the valid declarations, limited to the keys that the worker may read.

        Every other declaration gets a refusal.
        """
        handlers, refusals = [], []
        names = [str(each.get("name"))[:NAME_BYTES_MAX] for each in hooks]
        counts = Counter(names)
        for name, declared in zip(names, hooks, strict=True):
            await trio.lowlevel.checkpoint()  # compiling a filter takes milliseconds
            if error := self._forbidden([permissions.need_to_deploy(name)]):
                refusals.append(HookRefusal(name, "forbidden", error.message()))
            elif self._runs_on_node(name):
                refusals.append(HookRefusal(name, "on_nodes", f'"{name}" runs on the nodes'))
            elif counts[name] > 1:
                refusals.append(HookRefusal(name, "invalid", "several hooks have this name"))
            else:
                handler = parse_declaration(declared, self._node.config.limits.hooks)
                if isinstance(handler, str):
                    refusals.append(HookRefusal(name, "invalid", handler))
                else:
                    prefixes = permissions.readable_prefixes(handler.pattern.text, self._grants)
                    if handler.keys is not None:
                        prefixes = (handler.keys,)
                    handlers.append(replace(handler, key_prefixes=prefixes))
        return handlers, refusals

    def _runs_on_node(self, name: str) -> bool:
        """Return whether a handler or a veto rule of this node calls a function of this name."""
        runtime = self._node.hooks.runtime
        assert runtime.service is not None, "requests come after the start"
        if worker_hooks.find(self._node.machine.connection, name) is not None:
            return False
        own = (*runtime.service.handlers, *(veto.code for veto in runtime.config.vetoes))
        return any(
            isinstance(each.settings, PythonSettings) and each.settings.handler_id == name
            for each in filter(None, own)
        )

    def _refusal(self, handler: HandlerDefinition) -> HookRefusal | None:
        """Return why the worker may not deploy a handler, or None.

        Grants are checked first, so that a refusal reveals nothing about other owners' handlers.
        """
        connection = self._node.machine.connection
        if error := self._forbidden(self._needs(handler)):
            return HookRefusal(handler.name, "forbidden", error.message())
        for name in affected_names(connection, handler.policy(), self._principal):
            if rejection := claim_refusal(connection, name, self._principal):
                return _refusal_of(handler, rejection)
        if problem := self._after_problem(handler):
            return HookRefusal(handler.name, "invalid", f"after: {problem}")
        return None

    def _needs(self, handler: HandlerDefinition) -> Needs:
        """Yield the permissions for a handler's events, and for the handlers that it affects."""
        yield from permissions.needs_for_input(handler.pattern.text, handler.key_prefixes)
        connection, policy = self._node.machine.connection, handler.policy()
        for name in deploys.predecessors(connection, policy, self._principal):
            yield permissions.need_to_deploy(name)
        for successor in deploys.successors(connection, policy):
            yield from concealed([permissions.need_to_deploy(successor)])
        if self._grants is not None and first_missing(self._grants, [Need("observe")]):
            yield from map(permissions.need_to_deploy, handler.after)  # it sees their progress

    def _needs_to_take_over(self, name: str) -> Needs:
        """Return the needs for reading the events that wait for another owner's handler."""
        connection = self._node.machine.connection
        if (found := worker_hooks.find(connection, name)) is None:
            return concealed(needs_for_handler(name, connection))
        if found.owner == self._principal:
            return ()
        return concealed(permissions.needs_for_input(found.pattern, found.key_prefixes))

    def _forbidden(self, needs: Needs) -> Forbidden | None:
        if self._grants is None or (need := first_missing(self._grants, needs)) is None:
            return None
        self._node.report_refusal(self._principal, str(need))
        return Forbidden(self._principal, str(need))

    def _after_problem(self, handler: HandlerDefinition) -> str | None:
        """Check the option `after`: the handlers that it names must exist, and form no cycle."""
        waiting, seen = list(handler.after), set(handler.after)
        while waiting:
            name = waiting.pop()
            if name == handler.name:
                return "it would never start, because its predecessors wait for it"
            if row := registrations.find(self._node.machine.connection, name):
                earlier = sorted(set(msgpack.unpackb(row.policy).get("after", ())) - seen)
                seen.update(earlier)
                waiting += earlier
            elif name in handler.after:
                return f'there is no handler "{name}" to wait for, or that one waits for this one'
        return None

    def _is_deployed(self, handler: HandlerDefinition) -> bool:
        """Return whether a worker that reconnects can skip the deploy.

        It can if it owns the handler, and either the key prefixes are unchanged or another policy
        has superseded its own.
        """
        connection = self._node.machine.connection
        found = worker_hooks.find(connection, handler.name)
        if found is None or found.owner != self._principal:
            return False
        active = registrations.load(connection, [handler.name])[handler.name].policy
        is_superseded = bool(policies.conflicting_keys(handler.policy(), active))
        return is_superseded or found.key_prefixes == handler.key_prefixes

    def _is_active(self, handler: HandlerDefinition) -> bool:
        found = registrations.load(self._node.machine.connection, [handler.name]).get(handler.name)
        if found is None or found.removed:
            return False
        own = handler.policy()
        is_other = policies.is_other_module(own, found.policy)
        return not is_other and not policies.conflicting_keys(own, found.policy)

    def _is_attended(self, handler: HandlerDefinition) -> bool:
        has_workers = partial(worker_hooks.has_workers, self._node.machine.connection)
        return any(map(has_workers, self._active_names(handler)))

    def _active_names(self, handler: HandlerDefinition) -> list[str]:
        return deploys.successors(self._node.machine.connection, handler.policy()) or [handler.name]

    async def _deploy(self, handler: HandlerDefinition, *, is_rollback: bool) -> HookRefusal | None:
        is_reserved = permissions.is_granted_by_name(self._grants, handler.name)
        arguments = [
            self._node.name, handler.policy(), handler.enabled, handler.key_prefixes, is_reserved,
            is_rollback,
        ]  # fmt: skip
        try:
            result = await self._node.client.submit(
                "hook.deploy", arguments, actor=self._principal, check=partial(self._check, handler)
            )
        except Forbidden as error:
            return HookRefusal(handler.name, "forbidden", error.message())
        except Unavailable:
            raise NoLeader from None
        return _refusal_of(handler, result) if isinstance(result, Rejection) else None

    def _check(self, handler: HandlerDefinition) -> LoggedMeta:
        """Check the needs that depend on the state, and return what apply must verify."""
        authorizer = self._authorizer
        if authorizer.current_rights() is not authorizer.admitted:
            raise Stopping  # its connection is being closed
        names = affected_names(self._node.machine.connection, handler.policy(), self._principal)
        for needs in (self._needs(handler), *map(self._needs_to_take_over, names)):
            if error := self._forbidden(needs):
                raise error
        targets = [(view, [name]) for name in names for view in ("handler", "worker_hook")]
        return authorizer.with_targets(authorizer.meta_of(None), targets)


def _refusal_of(handler: HandlerDefinition, rejection: Rejection) -> HookRefusal:
    return HookRefusal(handler.name, _REASONS.get(rejection.code, "conflict"), rejection.detail)
