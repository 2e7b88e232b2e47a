"""The handlers that this node knows: those that are registered and those it has code for.

The registered policy applies on every node. A handler may be unregistered if its log entries come
from an older format or its node has only just started. A node then uses its own definition, or,
for another node's handler, only what the consumer group reveals.

A *policy* is a handler's settings without its code. A `KnownHandler` combines up to three sources:
the replicated registration, this node's own definition (`local`), and the consumer groups.

An *on-demand* webhook was created through the API, and runs only while it has events. No file
defines it, so its `local` is built from its stored definition. All other handlers are *resident*.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice

from hooks.configuration.definition import NODE_SEPARATOR, HandlerDefinition, HandlerType
from hooks.configuration.terms import Scope
from hooks.execution.service import HookService
from hooks.limits import HOOKS_MAX
from hooks.replicated import handler_groups, registrations, settings
from hooks.replicated.registrations import Registration
from hooks.replicated.worker_hooks import WorkerHook
from hooks.webhooks import state as webhook_state
from pubsub import group_reads
from tremula.events.topics import compiled, did_you_mean
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.values.rejection import Rejection


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownHandler:
    """One handler of the cluster."""

    name: str
    definition: HandlerDefinition  # the active policy, with this node's code if it has any
    local: HandlerDefinition | None  # as defined in this node's own files
    registration: Registration | None
    groups: tuple[str, ...]  # one consumer group, or one per node with node scope

    @property
    def is_enabled(self) -> bool:
        """Whether the cluster allows it to run."""
        if self.registration is not None:
            return self.registration.enabled
        return self.local is None or self.local.enabled

    @property
    def is_on_demand(self) -> bool:
        """Whether it is a webhook that has members only while it has events."""
        return self.registration is not None and self.registration.is_on_demand

    @property
    def worker_hook(self) -> WorkerHook | None:
        """Its owner and key prefixes, if it runs in workers."""
        return None if self.registration is None else self.registration.worker_hook

    @property
    def is_removed(self) -> bool:
        """Whether no node has its code any more, or it was renamed."""
        return self.registration is not None and bool(self.registration.removed)

    @property
    def renamed_to(self) -> str | None:
        """The handler that has taken over its position, if any."""
        return None if self.registration is None else self.registration.renamed_to

    @property
    def groups_in_use(self) -> list[str]:
        """Its groups for the current scope, without those left by an earlier scope.

        A handler that gets no events shares the group of its job queue with other handlers.
        """
        if not self.definition.gets_events:
            return [f"{QUEUE_PREFIX}{self.definition.queue}"]
        scope = self.definition.scope.value
        return [group for group in self.groups if handler_groups.matches_scope(group, scope)]


class KnownHandlers(Mapping[str, KnownHandler]):
    """Every handler that this node defines or that any node has registered, by name.

    Each is read from the state when it is looked up, because there may be thousands.
    """

    def __init__(self, service: HookService, *, with_code: bool = True) -> None:
        """Listings pass `with_code=False`, which skips the slow parsing of stored webhooks."""
        self._service = service
        self._with_code = with_code
        self._local = {handler.name: handler for handler in service.handlers}

    def __getitem__(self, name: str) -> KnownHandler:
        service, connection = self._service, self._service.port.connection
        registration = registrations.load(connection, [name]).get(name)
        local, own_groups = self._local.get(name), handler_groups.of_handler(connection, name)
        if registration is None and local is None and not own_groups:
            raise KeyError(name)
        is_stored_webhook = local is None and registration is not None and registration.is_on_demand
        if (
            is_stored_webhook
            and self._with_code
            and (webhook := webhook_state.find(connection, name))
        ):
            local = service.webhooks.handler_of(webhook)
        definition = _active_definition(service, name, registration, local, own_groups)
        if is_stored_webhook and not self._with_code and service.webhooks.may_run(name):
            local = definition  # this only shows that the node can run it
        return KnownHandler(
            name=name,
            definition=definition,
            local=local,
            registration=registration,
            groups=tuple(own_groups),
        )

    def __iter__(self) -> Iterator[str]:
        return iter(sorted({*self.resident(), *webhook_state.ids(self._service.port.connection)}))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def resident(self) -> set[str]:
        """Return the names without those of on-demand webhooks."""
        connection = self._service.port.connection
        registered = registrations.resident_names(connection)
        return {*registered, *self._local, *handler_groups.by_handler(connection)}

    def each(self, names: Iterable[str]) -> Iterator[KnownHandler]:
        """Yield those of the named handlers that still exist when their turn comes."""
        return filter(None, map(self.get, names))


def find_handler(service: HookService, name: str) -> KnownHandler | Rejection:
    """Return the named handler, or a rejection that suggests the closest name."""
    handlers = KnownHandlers(service)
    return handlers.get(name) or unknown_handler(name, handlers)


def unknown_handler(name: str, names: Iterable[str]) -> Rejection:
    """Return the rejection for an unknown handler name."""
    detail = f'there is no handler "{name}"{did_you_mean(name, islice(names, HOOKS_MAX))}'
    return Rejection("unknown_handler", detail)


def publish_topics(service: HookService) -> tuple[str, ...]:
    """Return the patterns of the topics that reach handlers. Empty means all topics."""
    return settings.publish_topics(service.port.connection)


def _active_definition(
    service: HookService,
    name: str,
    registration: Registration | None,
    local: HandlerDefinition | None,
    own_groups: list[str],
) -> HandlerDefinition:
    if registration is not None:
        try:
            return registration.definition(local)
        except ValueError, TypeError, KeyError:
            pass  # registered by a newer release, so use the fallbacks below
    if local is not None:
        return local
    described = group_reads.describe(service.port.connection, own_groups[0]) if own_groups else None
    return HandlerDefinition(
        name=name,
        pattern=compiled(described["pattern"] if described else ">"),
        type=HandlerType.IN_PROCESS,
        scope=Scope.NODE if own_groups and NODE_SEPARATOR in own_groups[0] else Scope.CLUSTER,
        partitions=len(described["partitions"]) if described else 1,
    )
