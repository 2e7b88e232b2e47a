"""Register a node's handlers with the cluster, always as a complete list.

A service registers before it joins any group. It registers again when the list changes or the
cluster has forgotten it, as happens when the node is removed and added again. A service that is
being replaced stops registering, because its successor now represents the node.

The list has `[policy, enabled, problem]` for each handler, where the *policy* is the part of its
definition that the cluster stores. An item without a usable policy has its name there instead.

`Registrar.run` is a loop: it builds the list, submits `hook.register` if needed, and sleeps until
something changes. The response names the handlers for which the cluster has kept another policy.
Those are the `conflicts`.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import trio

from hooks.configuration.definition import HandlerDefinition
from hooks.limits import HookLimits
from hooks.ports import ClusterPort, Unavailable
from hooks.replicated import registrations, settings
from tremula.events.topics import Pattern
from tremula.values.rejection import Rejection

_POLICIES_PER_STEP: Final = 64  # about 10 ms


class Registrar:
    """Registers one node's handlers and the cluster settings from its configuration file."""

    def __init__(
        self,
        port: ClusterPort,
        handlers: Sequence[HandlerDefinition],
        limits: HookLimits,
        *,
        publish_topics: Sequence[Pattern],
        load_problems: Mapping[str, str],
        on_change: Callable[[], None],
    ) -> None:
        """`load_problems` has the load error for each handler, or for a module or file whose
        handlers are unknown. `on_change` is called when `is_settled` may have changed."""
        self.is_settled = False  # the cluster has accepted or rejected the registration
        self.conflicts: dict[str, str] = {}  # handler -> why a different policy is active
        self.problems: dict[str, str] = dict(load_problems)  # handler -> why it does not run here
        self._port = port
        self._handlers = handlers
        self._policies: dict[str, tuple[HandlerDefinition, dict[str, object]]] = {}  # a cache
        self._limits = limits
        self._topics = sorted({pattern.text for pattern in publish_topics})
        self._load_problems = load_problems
        self._on_change = on_change
        self._rows: list[list[Any]] | None = None  # the last list that the cluster confirmed
        self._changed = trio.Event()
        self._scope = trio.CancelScope()

    async def run(self) -> None:
        """Keep the registration up to date until `retire` is called."""
        with self._scope:
            while True:
                self._changed = trio.Event()
                delay_ms = 0
                await self._build_policies()
                if self._is_due():
                    try:
                        delay_ms = await self._register()
                    except Unavailable:
                        delay_ms = self._limits.rejected_pause_ms
                if delay_ms:
                    await trio.sleep(delay_ms / 1000)
                    continue
                if not self.is_settled:  # there is nothing to register
                    self.is_settled = True
                    self._on_change()
                await self._changed.wait()

    def retire(self) -> None:
        """Stop registering, because another service now represents this node."""
        self._scope.cancel()

    def set_problems(self, problems: Mapping[str, str]) -> None:
        """Set the reasons, found at run time, why handlers do not run on this node."""
        problems = {**self._load_problems, **problems}
        if problems != self.problems:
            self.problems = problems
            self._changed.set()

    def set_handlers(self, handlers: Sequence[HandlerDefinition]) -> None:
        """Replace the node's list of handlers."""
        self._handlers = handlers
        self._changed.set()

    def recheck(self) -> None:
        """Recheck the registration, because the cluster state may have changed."""
        for name, known in registrations.load(self._port.connection, self.conflicts).items():
            report = known.nodes.get(self._port.node)
            if report is not None and report.same and self._rows is not None:
                del self.conflicts[name]  # the cluster has fallen back to this node's policy
        self._changed.set()

    async def _build_policies(self) -> None:
        """Build the policies of new handlers. A thousand at once would hold the event loop."""
        known, policies = self._policies, {}
        for built, handler in enumerate(self._handlers, 1):
            if handler.name not in known or known[handler.name][0] is not handler:
                policies[handler.name] = handler, handler.policy()
                if built % _POLICIES_PER_STEP == 0:
                    await trio.lowlevel.checkpoint()
            else:
                policies[handler.name] = known[handler.name]
        self._policies = policies

    def _is_due(self) -> bool:
        """Return whether the list must be sent, because it has changed or the cluster lacks it."""
        rows, node = self._list(), self._port.node
        if self._rows is not None and self._rows != rows:
            return True
        registered = registrations.reported_by(self._port.connection, node)
        if rows or self._policies or self._rows is not None:
            return self._rows is None or not set(self._policies).issubset(registered)
        return bool(self._topics or registered)

    def _list(self) -> list[list[Any]]:
        """Return a row for each handler of this node and for each item that failed to load."""
        rows: list[list[Any]] = [
            [policy, handler.enabled, self.problems.get(handler.name)]
            for handler, policy in self._policies.values()
        ]
        known = self._policies
        # Problems that were found at run time and concern no handler, such as a failed reload.
        noted = {
            name: problem
            for name, problem in self.problems.items()
            if name not in known and name not in self._load_problems
        }
        unloaded = {
            name: problem for name, problem in self._load_problems.items() if name not in known
        }
        if unloaded:
            # Handlers that this node had before may be in a file that failed to load. Keep them
            # registered, so that retention keeps their events.
            problem = f"not loaded: {next(iter(unloaded.values()))}"
            for name in registrations.reported_by(self._port.connection, self._port.node):
                if name not in known:
                    unloaded.setdefault(name, problem)
        return rows + [[name, True, problem] for name, problem in {**unloaded, **noted}.items()]

    async def _register(self) -> int:
        """Register once. Return the delay before a retry in milliseconds, or 0 on success."""
        rows = self._list()
        result = await self._port.submit("hook.register", [self._port.node, rows])
        if isinstance(result, Rejection):
            self.is_settled = True
            self._port.log.error("handlers not registered", reason=result.detail, code=result.code)
            self.conflicts = {handler.name: result.detail for handler in self._handlers}
            self._on_change()
            return self._limits.rejected_pause_ms
        own = {handler.name for handler in self._handlers} - self._load_problems.keys()
        kept = {
            name: reason
            for name, _, verdict, reason in result
            if verdict == registrations.KEPT and reason and name in own
        }
        for name, reason in kept.items():
            if self.conflicts.get(name) != reason:
                self._port.log.warning("another policy is active", handler=name, reason=reason)
        self.conflicts = kept
        await self._seed()
        self._rows = rows
        self.is_settled = True
        self._on_change()
        return 0

    async def _seed(self) -> None:
        """Propose the cluster settings in this node's configuration. The first proposal wins."""
        port = self._port
        proposed = {settings.PUBLISH_TOPICS: self._topics} if self._topics else {}
        if proposed or any(item.node == port.node for item in settings.differing(port.connection)):
            result = await port.submit("hook.settings", [proposed, port.node])
            if not isinstance(result, Rejection):
                for name, value, verdict in result:
                    if verdict == settings.KEPT:
                        port.log.warning(
                            "the cluster has another value than this node's file",
                            setting=name,
                            in_force=value,
                        )
