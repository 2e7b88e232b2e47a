"""The definition of a handler, complete and valid (`config` makes it from a table)."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, replace
from enum import StrEnum
from typing import Any, Final, Self

from hooks.configuration.file_settings import FileSettings
from hooks.configuration.forward_settings import ForwardSettings
from hooks.configuration.python_settings import PythonSettings
from hooks.configuration.shell_settings import ShellSettings
from hooks.configuration.terms import ExecutionMode, OnFailure, OrderBy, Rate, Scope, parse_rate
from hooks.configuration.type_settings import TypeSettings
from hooks.jobs.config import ABOUT_JOBS
from hooks.webhooks.settings import WebhookSettings
from hooks.webhooks.stored_settings import EndpointSettings
from pubsub.consumer_groups.assignment import partition_of
from pubsub.limits import PARTITIONS_DEFAULT
from pubsub.topics import Pattern

GROUP_PREFIX: Final = "hook."
NODE_MARK: Final = "@"  # in no handler's name
OWN_KEYS: Final = "tremula/"
"""Below it stand notes of clusters: what came by webhooks, how far forwarding is."""


class HandlerType(StrEnum):
    """Where the code of a handler runs, and the settings that only such handlers have."""

    settings: type[TypeSettings]

    IN_PROCESS = "in_process", PythonSettings  # a function in the handler host of its node
    SHELL = "shell", ShellSettings  # a command
    FILE = "file", FileSettings  # a file of this node, rendered from the cluster's state
    WEBHOOK = "webhook", WebhookSettings  # a request to a receiver outside
    FORWARD = "forward", ForwardSettings  # an event of another cluster

    def __new__(cls, name: str, settings: type[TypeSettings] = TypeSettings) -> Self:
        # The default is for mypy alone, which takes `HandlerType("shell")` for a call of this.
        member = str.__new__(cls, name)
        member._value_ = name
        member.settings = settings
        return member


BUILT_IN: Final = (HandlerType.WEBHOOK, HandlerType.FORWARD)
"""Types whose function every handler host has."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HandlerDefinition:
    """One handler, complete and valid.

    Every field down to `job_priority` is part of the handler's policy, which is registered in
    the replicated state: every node routes and handles by that, whatever its own file says. The
    code itself, and whether it must load, is a matter of each node.
    """

    name: str
    pattern: Pattern
    type: HandlerType
    version: int = 1  # a registered policy gives way to the same or a higher version only
    filter: str | None = None  # a condition in CEL; what it is false for is passed over
    scope: Scope = Scope.CLUSTER
    selector: tuple[tuple[str, str], ...] = ()  # scope selector: labels that a node must have
    partitions: int = PARTITIONS_DEFAULT
    order_by: OrderBy = OrderBy.KEY
    start: str | int = "latest"  # where a handler begins that the cluster has never seen
    priority: int = 100  # on one node, starts for one event come in this order, lowest first
    after: tuple[str, ...] = ()  # handlers that must be done with an event before this one starts
    concurrency: int = 8  # attempts at a time on one node; of one key it is always one
    rate_limit: Rate | None = None  # starts of this handler, over all nodes
    rate_limit_per_key: Rate | None = None
    debounce_ms: int = 0  # wait until so long nothing came; then only the newest is handled
    debounce_ms_max: int = 0  # but never longer than this after the first; 0: ten times debounce_ms
    throttle_ms: int = 0  # at most one start in so long; of what came meanwhile only the newest
    batch_max: int = 1  # events of one partition in one attempt
    batch_wait_ms: int = 0  # how long a batch that is not full waits for more
    timeout_ms: int = 5_000
    retry_count: int = 3  # attempts after the first
    on_failure: OnFailure = OnFailure.DEAD_LETTER
    breaker_failures: int = 0  # attempts in a row that failed on one node open its breaker; 0: none
    breaker_open_ms: int = 30_000  # then nothing starts there for so long, and after it one probe
    report_executions: bool = False  # an event `hooks.hook.executed` for each that it handled
    execution_mode: ExecutionMode = ExecutionMode.DIRECT
    queue: str | None = None  # whose jobs it gets; in mode job those that its events become
    job: Pattern | None = None  # the names of these jobs
    job_priority: str = "normal"  # of those that its events become

    enabled: bool = True  # what the cluster begins with; `cluster hook enable` and `disable` decide
    required: bool = False  # the node does not start when this handler cannot be loaded
    settings: TypeSettings | None = None  # of its type; None: this node need not have its code

    @property
    def registered_type(self) -> HandlerType:
        """As what the cluster knows it. Nodes of the first release know fewer types; what has its
        function from us is to them one whose function they lack. What the cluster itself defines
        they never see."""
        if isinstance(self.settings, EndpointSettings):
            return self.type
        return HandlerType.IN_PROCESS if self.type in BUILT_IN else self.type

    @property
    def submits_jobs(self) -> bool:
        """Whether each of its events becomes a job."""
        return self.execution_mode is ExecutionMode.JOB

    @property
    def gets_events(self) -> bool:
        """Whether it reads the log; others get jobs that somebody submits."""
        return self.queue is None or self.submits_jobs

    def matches(self, topic: str) -> bool:
        """Whether events of a topic are for it, as far as that decides. Events about jobs become no
        jobs: each would bring the next."""
        return self.pattern.matches(topic) and not (
            self.submits_jobs and topic.startswith(ABOUT_JOBS)
        )

    @property
    def wants(self) -> str:
        """What it gets, for people: topics, or the jobs of a queue."""
        return (
            self.pattern.text if self.gets_events else f"{self.queue}: {self.job and self.job.text}"
        )

    def group_of(self, node: str) -> str:
        """The consumer group that holds this handler's place on `node`."""
        return group_name(self.name, node if self.scope is Scope.NODE else None)

    def partition_of(self, order_key: str) -> int:
        """The partition of the handler's group that events of this key or topic belong to."""
        return 0 if self.order_by is OrderBy.HANDLER else partition_of(order_key, self.partitions)

    def policy(self) -> dict[str, object]:
        """The registered part, as msgpack and JSON carry it."""
        values = self.as_dict() | {"type": self.registered_type.value}
        return {key: value for key, value in values.items() if key in _POLICY_KEYS}

    def with_policy(self, policy: Mapping[str, Any]) -> "HandlerDefinition":
        """This node's code under the registered policy; keys of newer releases are passed over."""
        known: dict[str, Any] = {
            key: _BUILDERS[key](value) if key in _BUILDERS and value is not None else value
            for key, value in policy.items()
            if key in _POLICY_KEYS
        }
        if known.get("type") is self.registered_type:
            del known["type"]
        return replace(self, **known)

    @classmethod
    def of_policy(
        cls, policy: Mapping[str, Any], local: "HandlerDefinition | None" = None
    ) -> "HandlerDefinition":
        """A registered handler, with the code of `local` if that is of the same type."""
        if local is None or policy.get("type", local.type) != local.registered_type:
            local = cls(name=policy["name"], pattern=Pattern(">"), type=HandlerType(policy["type"]))
        return local.with_policy(policy)

    def as_dict(self) -> dict[str, object]:
        """For people and programs: the configuration keys with the values in force, those of other
        types with their defaults."""
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        own = values.pop("settings")
        for kind in HandlerType:
            settings = own if own is not None and kind is self.type else kind.settings()
            values |= {name: getattr(settings, name) for name in settings.parsers()}
        return {key: _plain(value) for key, value in values.items()}


def group_name(handler: str, node: str | None = None) -> str:
    """The name of a handler's consumer group; of one with scope node, that of `node`."""
    return f"{GROUP_PREFIX}{handler}" + ("" if node is None else f"{NODE_MARK}{node}")


def handler_of(group: str) -> str | None:
    """The handler that a consumer group belongs to, or None when it is no handler's group."""
    if not group.startswith(GROUP_PREFIX):
        return None
    return group.removeprefix(GROUP_PREFIX).partition(NODE_MARK)[0]


_POLICY_KEYS: Final = frozenset(field.name for field in fields(HandlerDefinition)) - {
    "enabled", "required", "settings"
}  # fmt: skip
_BUILDERS: Final[Mapping[str, Callable[[Any], object]]] = {
    "pattern": Pattern,
    "type": HandlerType,
    "scope": Scope,
    "selector": lambda labels: tuple(sorted(dict(labels).items())),
    "order_by": OrderBy,
    "after": tuple,
    "rate_limit": parse_rate,
    "rate_limit_per_key": parse_rate,
    "on_failure": OnFailure,
    "execution_mode": ExecutionMode,
    "job": Pattern,
}


def _plain(value: Any) -> object:
    if isinstance(value, Pattern):
        return value.text
    if isinstance(value, StrEnum):
        return value.value
    if isinstance(value, Rate):
        return str(value)
    if isinstance(value, tuple):
        return dict(value) if value and isinstance(value[0], tuple) else list(value)
    return value
