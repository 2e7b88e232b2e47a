"""Limit a worker's hooks to the rights of that worker.

A *worker* is a user's process that runs hooks. Its node runs a hook service for it, which reaches
the cluster through a `WorkerPort`. The port redacts events and refuses reads outside the grants.

The service commits finished events in a *checkpoint*. That has a *unit* for each event with
effects: the writes that the hook returned. The port checks each unit, and replaces a forbidden one
with `hook.refuse`, so that only its event becomes a dead letter. The checkpoint is then proposed
like a client's request, so quotas and veto rules (`node.gate`) apply. Apply refuses it if the
rights or the rules have changed since, and the port checks it again.
"""

from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Any, Final

import trio

from cluster.core.access.event_permissions import needs_for_pattern
from cluster.core.access.group_permissions import needs_for_group_pattern
from cluster.core.access.rules import Needs
from cluster.core.access.worker_view import redact_delivery
from cluster.core.machine import operations
from cluster.core.machine.access import quota_table
from cluster.core.machine.access.grants import Need, first_missing
from cluster.core.machine.compared_values import with_digests
from cluster.core.machine.nesting import EFFECTS
from cluster.core.node.local_client import TIMEOUT_S
from cluster.core.node.node import Node
from cluster.core.server.authorizer import Authorizer
from cluster.features.handlers.permissions import need_to_deploy
from hooks.conditions.evaluation import Evaluation
from hooks.conditions.evaluator import Evaluator
from hooks.configuration.definition import GROUP_PREFIX
from hooks.execution.work.held import Quota
from hooks.ports import Unavailable
from pubsub.group_state.effect_unit import operations_of, replace_operations
from tremula.errors import (
    RIGHTS_CHANGED,
    VETO_REEVALUATE_CODES,
    Forbidden,
    LimitExceeded,
    Malformed,
    Overloaded,
    TremulaError,
)
from tremula.events.calls import HOOK_EFFECTS
from tremula.requests import REQUESTS
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.tasks.callback_result import await_callback
from tremula.values.rejection import Rejection

_CHECKPOINT: Final = "group.checkpoint"
_OUTDATED: Final = (RIGHTS_CHANGED, *VETO_REEVALUATE_CODES)


class OwnerEvaluator(Evaluator):
    """Queues one costly filter of an owner at a time, so that those of others get their turn."""

    def __init__(self, shared: Evaluator) -> None:
        self._shared = shared
        self._lock = trio.Lock()

    async def evaluate(self, evaluation: Evaluation) -> None:
        async with self._lock:
            await self._shared.evaluate(evaluation)


class WorkerPort:
    """A `ClusterPort` that passes on to the node's own whatever does not depend on rights."""

    def __init__(self, node: Node, authorizer: Authorizer, evaluator: Evaluator) -> None:
        self.evaluator = evaluator
        self._node = node
        self._authorizer = authorizer
        self._grants = authorizer.restricted_grants  # a change of them ends the session
        self._reads_topic = lru_cache(node.config.limits.hooks.topics_cached_max)(
            lambda topic: self._allows(needs_for_pattern(topic))
        )

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node.hooks, name)

    def redact(self, delivery: Delivery) -> Delivery | None:
        """Return an event as a subscriber with the same grants would get it. Hot path."""
        if self._grants is None or self._reads_topic(delivery.topic) or delivery.is_reset:
            return delivery
        return redact_delivery(delivery, self._grants)

    def may_read_key(self, key: str) -> bool:
        return self._allows([Need("keys.read", key)])

    def may_read_now(self, keys: Sequence[str]) -> bool:
        """Check the grants, and that the entries just applied have not changed them. Hot path."""
        if self._authorizer.current_rights() is not self._authorizer.admitted:
            return False
        return self._grants is None or all(map(self.may_read_key, keys))

    def may_list_timers(self, handler: str) -> bool:
        connection = self._node.machine.connection
        return self._allows(needs_for_group_pattern(GROUP_PREFIX + handler, connection))

    def read_range(self, start: str, end: str, limit: int, keys_only: bool) -> Any:
        if not self._allows([Need("keys.read", start, end)]):
            return None
        return self._node.hooks.read_range(start, end, limit, keys_only)

    def read_quota(self) -> Quota | None:
        machine, principal = self._node.machine, self._authorizer.admitted.principal
        account = quota_table.find(machine.connection, principal, machine.wall_ms)
        return None if account is None else Quota(account.quota_bytes, account.reset_ms)

    def _allows(self, needs: Needs) -> bool:
        return self._grants is None or first_missing(self._grants, needs) is None

    async def submit(self, name: str, arguments: Sequence[Any], *, actor: str | None = None) -> Any:
        """Commit an operation of the hook service, and return its result or rejection.

        Only a checkpoint with effects is checked. Raises Unavailable if the cluster gives no
        result.
        """
        if name != _CHECKPOINT or not arguments[EFFECTS]:
            return await self._node.hooks.submit(name, arguments, actor=actor)
        group, member, partitions, units, *optional = arguments
        # Wait if the effects write a key that a conflicting transaction has reserved.
        if (delays := self._node.client.delays) is not None and delays.is_on:
            await delays.wait(name, arguments)
        while self._may_work_on(group):
            checked = [*map(self._checked, units)]
            result = await self._propose([group, member, partitions, checked, *optional])
            if isinstance(result, Malformed | LimitExceeded):  # veto rules cannot read an effect
                if len(units) > 1:
                    return Rejection("too_costly", "halving it finds the invalid effect")
                refused = _refused(units[0], result)
                result = await self._propose([group, member, partitions, [refused], *optional])
            if isinstance(result, TremulaError):
                raise Unavailable(result.message())
            if not (isinstance(result, Rejection) and result.code in _OUTDATED):
                return result
        return Rejection("fenced", "the worker has lost its rights")

    def _may_work_on(self, group: str) -> bool:
        if (rights := self._authorizer.current_rights()) is None:
            return False
        need = need_to_deploy(group.removeprefix(GROUP_PREFIX))
        return rights.grants is None or first_missing(rights.grants, [need]) is None

    def _checked(self, unit: list[Any]) -> list[Any]:
        """Return the effects of an event, or an operation that refuses them. Hot path."""
        try:
            for name, arguments in operations_of(unit):
                if name in HOOK_EFFECTS:
                    continue
                if name not in REQUESTS or not REQUESTS[name].effect:
                    raise Malformed(f'"{name[:64]}" cannot be an effect')
                self._authorizer.check(name, arguments)
        except Overloaded as error:  # this node must catch up to decide
            raise Unavailable(error.message()) from None
        except (Forbidden, Malformed, LimitExceeded) as error:
            return _refused(unit, error)
        return unit

    async def _propose(self, arguments: list[Any]) -> object:
        """Send a checkpoint once. It needs no session, because repeating it is safe."""
        node, authorizer = self._node, self._authorizer
        meta = authorizer.with_preconditions(authorizer.meta_of(None), _CHECKPOINT, arguments)
        authorizer.limit_reservations(_CHECKPOINT, arguments)
        principal = authorizer.admitted.principal
        arguments = with_digests(_CHECKPOINT, arguments)
        operation = operations.pack(
            client_id=0, request_seq=0, name=_CHECKPOINT, args=arguments, actor=principal, meta=meta
        )
        submit = node.gate.submit if node.gate.is_on else partial(node.submit, is_own=True)
        with trio.move_on_after(TIMEOUT_S):
            return await await_callback(partial(submit, operation))
        raise Unavailable("the checkpoint got no response")


def _refused(unit: list[Any], error: TremulaError) -> list[Any]:
    """Return a unit that makes its event a dead letter with this error."""
    refused = [*unit]
    replace_operations(refused, [["hook.refuse", [error.kind, error.message()]]])
    return refused
