"""The definition of a handler, and the configuration keys that all handler types share.

Each field of `HandlerDefinition` that is made by `setting` or `required` declares a configuration
key, with its parser and its text for the reference. The keys of one handler type are in `settings`.

The *policy* is the part of a definition that the cluster stores, so that all nodes agree on it.
`policy` converts it to plain values, and `from_policy` combines those with a node's own code.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, Final, Self

from hooks.configuration import handler_parsers, hook_groups, key_hooks, parsers, spellings, tables
from hooks.configuration import job_settings as job_config
from hooks.configuration.file_settings import FileSettings
from hooks.configuration.forward_settings import ForwardSettings
from hooks.configuration.parsers import boolean, choice, integer
from hooks.configuration.python_settings import PythonSettings
from hooks.configuration.shell_settings import ShellSettings
from hooks.configuration.stored_webhook_settings import StoredWebhookSettings
from hooks.configuration.tables import keys_of, setting
from hooks.configuration.terms import ExecutionMode, OnFailure, OrderBy, Rate, Scope, parse_rate
from hooks.configuration.type_settings import TypeSettings
from hooks.configuration.webhook_settings import WebhookSettings
from hooks.limits import RETRY_FOR_MS_MAX
from tremula.events.topics import Pattern, compiled, split_patterns
from tremula.groups.assignment import partition_of
from tremula.jobs.backoff import HOOK_RETRIES
from tremula.jobs.routes import Routes
from tremula.jobs.states import PRIORITIES
from tremula.limits.events import DECLARED_HOPS_MAX, EFFECT_HOPS_MAX, PARTITIONS_DEFAULT

GROUP_PREFIX: Final = "hook."
NODE_SEPARATOR: Final = "@"  # not allowed in handler names
PRIORITY_MAX: Final = 1_000


class HandlerType(StrEnum):
    """The kinds of handlers, each with the class of its settings."""

    settings: type[TypeSettings]

    IN_PROCESS = "in_process", PythonSettings  # a function in the node's handler host
    SHELL = "shell", ShellSettings  # a command
    FILE = "file", FileSettings  # a local file, rendered from the cluster's state
    WEBHOOK = "webhook", WebhookSettings  # an HTTP request to an external receiver
    FORWARD = "forward", ForwardSettings  # a copy of the event in another cluster

    def __new__(cls, name: str, settings: type[TypeSettings] = TypeSettings) -> Self:
        # The default is only for mypy, which treats `HandlerType("shell")` as a call of `__new__`.
        member = str.__new__(cls, name)
        member._value_ = name
        member.settings = settings
        return member


BUILT_IN: Final = (HandlerType.WEBHOOK, HandlerType.FORWARD)
"""The types whose function is built into every handler host."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HandlerDefinition:
    """One validated handler, with all defaults applied.

    The fields up to `job_priority` are the handler's policy, which is registered in the replicated
    state. The code, and whether it must load, are local to each node.
    """

    name: str = tables.required(
        parsers.handler_name,
        "Identifies the handler and its position in the log: 1 to 128 of the characters"
        " `A-Z a-z 0-9 . _ -`, starting with a letter or digit.",
    )
    pattern: Pattern = tables.required(
        handler_parsers.pattern,
        "The topics to handle. `*` matches one segment, and a final `>` one or more. Not required"
        " for `file` handlers, or with `queue` or `keys`.",
    )
    type: HandlerType = tables.required(
        choice(HandlerType, {"job": 'there is no type "job"; set execution_mode = "job" instead'}),
        "The kind of handler. `in_process` is a Python function.",
    )
    version: int = setting(
        integer(1), 1, "While several policies are deployed, the highest version is active."
    )
    renamed_from: str | tuple[str, ...] | None = setting(
        parsers.handler_name,
        None,
        "The handler's previous name. That handler stops, and this one continues at its position."
        " A `HookGroup` can have a list of the hooks that it replaces.",
    )
    keys: str | None = setting(
        key_hooks.prefix,
        None,
        "Instead of a `pattern`: handle each key with this prefix, and then each write, delete and"
        " expiry, with the previous value. A failing key is retried until it succeeds.",
    )
    on_reset: bool = setting(
        boolean,
        False,
        "With `keys`: get a `hooks.group.reset` event before each pass, to clear the results. In"
        " Python, pass a function to `@hook` instead.",
    )
    filter: str | None = setting(
        handler_parsers.condition,
        None,
        "A CEL condition. Events for which it is false are skipped.",
    )
    scope: Scope = setting(
        choice(Scope),
        Scope.CLUSTER,
        "Where an event is handled: on one node, on every node, on the leader, or on one node that"
        " matches `selector`.",
    )
    selector: tuple[tuple[str, str], ...] = setting(
        handler_parsers.selector, (), 'For `scope = "selector"`: the labels that a node must have.'
    )
    partitions: int = setting(
        handler_parsers.partitions,
        PARTITIONS_DEFAULT,
        "The number of partitions that the nodes share: a power of two."
        ' It is 1 with `order_by = "handler"`, and defaults to 1 with `scope = "leader"`.',
    )
    order_by: OrderBy = setting(
        choice(OrderBy),
        OrderBy.KEY,
        "`key` keeps events in order per key, or per topic if they have no key. `handler` keeps all"
        " events in order.",
    )
    start: str | int = setting(
        handler_parsers.start, "latest", "Where a new handler starts in the log."
    )
    priority: int = setting(
        integer(0, PRIORITY_MAX),
        100,
        'Which handler a node starts first for the same event: `"critical"` (10), `"high"` (50),'
        ' `"normal"` (100), `"low"` (200), or a number, of which the lowest starts first.',
        spelling=spellings.PRIORITY,
    )
    after: tuple[str, ...] = setting(
        handler_parsers.after,
        (),
        "Handlers that must finish an event before this one starts it."
        " On a node, write a worker's hook as `worker:NAME`.",
    )
    concurrency: int = setting(
        integer(1, lambda limits: limits.concurrency_max),
        8,
        "Concurrent attempts on each node. Each key has one at a time.",
    )
    rate_limit: Rate | None = setting(
        handler_parsers.rate,
        None,
        'Starts in the whole cluster, such as `"10/s"`, `"100/m"` or `"1/10m"`.',
        spelling=spellings.RATE,
    )
    rate_limit_per_key: Rate | None = setting(
        handler_parsers.rate, None, "Starts for each key.", spelling=spellings.RATE_PER_KEY
    )
    debounce_ms: int = setting(
        handler_parsers.shaping_ms,
        0,
        "Wait until a key has had no event for this long, then handle only its newest event. Cannot"
        " be combined with `throttle` or batches.",
    )
    debounce_ms_max: int = setting(
        handler_parsers.shaping_ms,
        0,
        "The longest wait after the first event. 0 means ten times `debounce`.",
    )
    throttle_ms: int = setting(
        handler_parsers.shaping_ms,
        0,
        "Start at most once per key in this interval, with the newest event. Cannot be combined"
        " with batches.",
    )
    batch_max: int = setting(
        integer(1, lambda limits: limits.partition_events_max),
        1,
        "Events of one partition in one attempt.",
    )
    batch_wait_ms: int = setting(
        handler_parsers.shaping_ms, 0, "How long a partial batch waits for more."
    )
    timeout_ms: int = setting(
        job_config.timeout,
        5_000,
        "The time limit for one attempt. A file handler, or one that runs in jobs, may have up to"
        " 12 hours. One that serves a `queue` defaults to 1 hour. `timeout_ms` sets it in"
        " milliseconds instead.",
        accepts_field_name=True,
    )
    retry_count: int = setting(
        integer(0, lambda limits: limits.retry_count_max),
        HOOK_RETRIES.max_attempts - 1,
        "The number of attempts, including the first. `retry_count` sets the number of retries"
        " instead, which is one less. An `@hook` without this, `retry_for` or `on_failure` retries"
        " an event that has a key until it succeeds.",
        spelling=spellings.MAX_ATTEMPTS,
        accepts_field_name=True,
    )
    retry_for_ms: int | None = setting(
        integer(1, RETRY_FOR_MS_MAX),
        None,
        "Instead of `max_attempts`: retry an event for this long after its first failure.",
    )
    on_failure: OnFailure = setting(
        choice(OnFailure),
        OnFailure.DEAD_LETTER,
        "After the last attempt, `dead_letter` stores the event with its error, `skip` counts it"
        " and moves on, and `block` keeps retrying while later events of the key wait.",
    )
    breaker_failures: int = setting(
        integer(0, lambda limits: limits.breaker_failures_max),
        0,
        "Consecutive failures that open the circuit breaker on a node. 0 disables the breaker.",
    )
    breaker_open_ms: int = setting(
        integer(1, lambda limits: limits.shaping_ms_max),
        30_000,
        "How long an open breaker blocks attempts before it allows one probe.",
    )
    overlap: bool = setting(
        boolean,
        False,
        "After a failure of a node or worker, run its events or jobs again without waiting for its"
        " lease. Two attempts for one key may then overlap, of which only one commits.",
    )
    max_hops: int = setting(
        integer(EFFECT_HOPS_MAX, DECLARED_HOPS_MAX),
        EFFECT_HOPS_MAX,
        "The longest chain of events and writes that the handler may continue. Raise it for a"
        " handler that triggers itself more often, such as a long state machine.",
    )
    report_executions: bool = setting(
        boolean, False, "Emit `hooks.hook.executed` for each handled event."
    )
    execution_mode: ExecutionMode = setting(
        choice(ExecutionMode),
        ExecutionMode.DIRECT,
        "`direct` runs the handler when the event arrives. `job` submits a job that runs it.",
    )
    queue: str | None = setting(
        parsers.resource_name,
        None,
        'Handle the jobs of this queue instead of events. With `execution_mode = "job"`: the queue'
        " for the handler's jobs, by default `hooks`.",
    )
    job: Pattern | None = setting(
        parsers.user_pattern,
        None,
        "With `queue`: a pattern of the job names to handle; by default the handler's name.",
    )
    job_priority: str = setting(
        choice(PRIORITIES), "normal", 'With `execution_mode = "job"`: the priority of the jobs.'
    )

    enabled: bool = setting(
        boolean, True, "The initial state. `cluster hook enable` and `disable` change it later."
    )
    required: bool = setting(boolean, False, "Do not start the node if the handler cannot load.")
    settings: TypeSettings | None = None  # None if this node may lack the handler's code
    # A Python hook without a limit on its retries: events with a key are retried without end.
    holds_keys: bool = False
    is_webhook: bool = False  # in a file, whose `registered_type` does not say so
    key_prefixes: tuple[str, ...] = ()  # if any, its worker may read only these keys
    after_workers: tuple[str, ...] = ()  # the names in `after` that are marked as workers' hooks
    job_defaults: str = "{}"  # JSON: the default job options that its function declares
    job_schedules: str = "[]"  # JSON: the schedules that its function declares
    job_former_address: tuple[str, str] | None = None  # see `Policy`
    has_own_concurrency: bool = field(default=False, compare=False)  # not its type's default
    async_concurrency: int | None = None  # this node's limit for its queue, if that applies to it
    defined_in: str | None = field(default=None, compare=False)  # its module or file
    # Another handler with this name was found, and not loaded.
    has_namesake: bool = field(default=False, compare=False)
    # For a `HookGroup`: the name of the function for each pattern.
    functions: Routes[str] | None = field(default=None, compare=False)
    # Only for display: the event loop of a worker's hook, and the reason for it.
    runs_on: tuple[str | None, str] | None = field(default=None, compare=False)

    @property
    def is_stored(self) -> bool:
        """Whether it is a webhook that the cluster defines, and not a file."""
        return isinstance(self.settings, StoredWebhookSettings)

    @property
    def registered_type(self) -> HandlerType:
        """The type in the registered policy. Stored policies name a built-in type as a Python
        function, except for the webhooks that are stored in the cluster."""
        if self.is_stored:
            return self.type
        return HandlerType.IN_PROCESS if self.type in BUILT_IN else self.type

    @property
    def submits_jobs(self) -> bool:
        """Whether each of its events becomes a job."""
        return self.execution_mode is ExecutionMode.JOB

    @property
    def gets_events(self) -> bool:
        """Whether the handler reads the log, as opposed to serving a queue."""
        return self.queue is None or self.submits_jobs

    @property
    def may_block(self) -> bool:
        """Whether the hook service retries some of its events without end."""
        return self.holds_keys or (self.on_failure is OnFailure.BLOCK and self.keys is None)

    @property
    def calls_pass_events(self) -> bool:
        """Whether a call may start before older events of other keys. Hot path.

        With one slot, which one order implies, programs may rely on the order across keys.
        """
        return self.concurrency > 1

    @property
    def hands_over_keys(self) -> bool:
        """Whether two members can work in one partition while it moves (docs/adr/0109)."""
        return (
            self.type in (HandlerType.IN_PROCESS, HandlerType.SHELL)
            and self.scope is Scope.CLUSTER
            and self.partitions > 1
            and self.keys is None
            and self.queue is None
            and self.batch_max == 1
            and not (self.submits_jobs or self.debounce_ms or self.throttle_ms)
        )

    @property
    def copies_state(self) -> bool:
        """Whether the handler keeps a file or a mirror current, and so ignores `publish_topics`."""
        is_mirror = isinstance(self.settings, ForwardSettings) and self.settings.keys is not None
        return is_mirror or self.type is HandlerType.FILE or self.keys is not None

    def matches(self, topic: str) -> bool:
        """Return whether the handler receives a topic, before its filter is applied. Job events
        never become jobs, because each would cause another. A hook on keys gets only the events
        that are addressed to it."""
        if self.keys is not None:
            return False
        return self.pattern.matches(topic) and not (
            self.submits_jobs and topic.startswith(job_config.JOB_TOPIC_PREFIX)
        )

    def function_of(self, topic: str) -> str | None:
        """Return the name of the function that gets a topic, if this is a group. Hot path."""
        return None if self.functions is None else self.functions.find(topic)

    def covers_key(self, key: str | None) -> bool:
        """Return whether the handler may get the events of a key. Its filter sees no others."""
        return not self.key_prefixes or key is None or key.startswith(self.key_prefixes)

    @property
    def input_description(self) -> str:
        """The handler's input for display: its pattern, its keys, or its queue and job names."""
        if self.keys is not None:
            return f"keys {self.keys}*"
        if self.gets_events:
            return ", ".join(split_patterns(self.pattern.text))
        return f"{self.queue}: {self.job and self.job.text}"

    def group_of(self, node: str) -> str:
        """Return the consumer group that holds this handler's cursor on `node`."""
        return group_name(self.name, node if self.scope is Scope.NODE else None)

    def partition_of(self, order_key: str) -> int:
        """Return the partition for events with this key or topic."""
        return 0 if self.order_by is OrderBy.HANDLER else partition_of(order_key, self.partitions)

    def policy(self) -> dict[str, object]:
        """Return the registered fields as plain values for msgpack and JSON."""
        policy = {key: _plain(getattr(self, key)) for key in _POLICY_KEYS}
        policy["type"] = self.registered_type.value
        if self.is_stored:  # it must match the policies that are already stored
            del policy["renamed_from"], policy["keys"], policy["max_hops"], policy["on_reset"]
            del policy["overlap"]
            if self.retry_for_ms is None:
                del policy["retry_for_ms"]
        if self.registered_type is HandlerType.IN_PROCESS:
            policy |= {key: getattr(self, key) for key in _DERIVED_KEYS}
        if self.defined_in is not None:
            policy |= {"defined_in": self.defined_in, "has_namesake": self.has_namesake}
        if self.runs_on is not None:
            policy["runs_on"] = list(self.runs_on)
        if self.functions is not None:
            policy[hook_groups.FUNCTIONS] = [[*each] for each in self.functions.by_name.items()]
        return policy

    def with_policy(self, policy: Mapping[str, Any]) -> HandlerDefinition:
        """Combine this node's code with a registered policy. Ignore keys of newer releases."""
        known: dict[str, Any] = {
            key: _BUILDERS[key](value) if key in _BUILDERS and value is not None else value
            for key, value in policy.items()
            if key in _POLICY_KEYS or key in _DERIVED_KEYS
        }
        if known.get("type") is self.registered_type:
            del known["type"]
        if hook_groups.is_group(policy):
            known["functions"] = Routes(policy[hook_groups.FUNCTIONS])
        return replace(self, **known)

    @classmethod
    def from_policy(
        cls, policy: Mapping[str, Any], local: HandlerDefinition | None = None
    ) -> HandlerDefinition:
        """Build a handler from its policy, with the code of `local` if the types match."""
        if local is None or policy.get("type", local.type) != local.registered_type:
            local = cls(name=policy["name"], pattern=Pattern(">"), type=HandlerType(policy["type"]))
        return local.with_policy(policy)

    def as_dict(self) -> dict[str, object]:
        """Return all configuration keys with their values. Keys of other types have defaults."""
        values = {key: getattr(self, key) for key in keys_of(HandlerDefinition)}
        for settings in filter(None, (*(kind.settings() for kind in HandlerType), self.settings)):
            values |= {name: getattr(settings, name) for name in settings.declared_keys()}
        if self.holds_keys:
            values["holds_keys"] = True
        if self.keys is not None:  # `forward` has a key of the same name
            values |= {"keys": self.keys, "start": None}
        if self.keys is not None or self.retry_for_ms is not None:
            values["retry_count"] = None
        if self.type is not HandlerType.WEBHOOK and not values["retry_pauses"]:
            values["retry_pauses"] = (
                WebhookSettings().retry_pauses
            )  # released JSON has this default
        return {key: _plain(value) for key, value in values.items()}


def group_name(handler: str, node: str | None = None) -> str:
    """Return the name of a handler's consumer group. Pass `node` if its scope is `node`."""
    return f"{GROUP_PREFIX}{handler}" + ("" if node is None else f"{NODE_SEPARATOR}{node}")


def former_names(renamed_from: object) -> list[str]:
    """Return the handlers that a `renamed_from` names."""
    names = renamed_from if isinstance(renamed_from, list | tuple) else [renamed_from]
    return [name for name in names if isinstance(name, str)]


def handler_of(group: str) -> str | None:
    """Return the name of the handler that owns a consumer group, or None."""
    if not group.startswith(GROUP_PREFIX):
        return None
    return group.removeprefix(GROUP_PREFIX).partition(NODE_SEPARATOR)[0]


_POLICY_KEYS: Final = dict.fromkeys(
    key for key in keys_of(HandlerDefinition) if key not in ("enabled", "required")
)
_DERIVED_KEYS: Final = ("holds_keys", "is_webhook")  # in the policy, but nobody writes them
_BUILDERS: Final[Mapping[str, Callable[[Any], object]]] = {
    "pattern": compiled,
    "renamed_from": lambda names: names if isinstance(names, str) else tuple(names),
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
