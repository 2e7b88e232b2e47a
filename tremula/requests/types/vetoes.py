"""Types of the requests for veto rules.

A veto rule checks an operation before it is applied, and may refuse it.
"""

from typing import Annotated, Any, Literal, Required, TypedDict

from tremula.requests.types.base import Count, Doc, Duration, Time

VetoOperation = Literal["put", "delete", "publish", "respond", "job", "member"]
StoredRule = Annotated[dict[str, Any], Doc("The fields of a rule that differ from the defaults.")]


class _RuleFields(TypedDict, total=False):
    name: Required[str]
    operations: Annotated[
        list[VetoOperation] | VetoOperation,
        Doc("Default: `put`, `publish` or `job`, depending on `keys`, `topics` or `queues`."),
    ]
    keys: Annotated[str | None, Doc("For `put` and `delete`: a key prefix.")]
    topics: Annotated[str | None, Doc("For `publish` and `respond`: a topic pattern.")]
    queues: Annotated[str | None, Doc("For `job`: the name of a queue.")]
    require: Annotated[str | None, Doc("A condition that must be true.")]
    schema: Annotated[Any, Doc("A JSON Schema that the written data must match.")]
    ask: Annotated[str | None, Doc("A topic whose subscribers decide by request and reply.")]
    reason: Annotated[str | None, Doc("The message for a refused caller.")]
    mode: Annotated[Literal["enforce", "warn", "audit"], Doc("Default: `enforce`.")]
    on_failure: Annotated[
        Literal["refuse", "allow"], Doc("What to do if evaluation fails. Default: `refuse`.")
    ]
    priority: Annotated[Count, Doc("The lowest is evaluated first. Default: 100.")]
    timeout_ms: Count
    transform: Annotated[bool, Doc("Whether the rule's function may rewrite the data.")]
    covers_handlers: Annotated[
        bool, Doc("Also check the writes of handlers and jobs that run on the nodes.")
    ]
    version: Annotated[Count, Doc("A lower version does not replace the rule. Default: 1.")]


class VetoRuleDefinition(_RuleFields, total=False):
    """The keys of a `[[hooks.veto]]` table. Rules that run code come only from local files."""

    timeout: Duration


class Objection(TypedDict):
    """An operation that a rule objected to."""

    operation: str
    about: Annotated[str | None, Doc("The key, topic, queue or member.")]
    reason: str
    time_ms: Time


class VetoRule(_RuleFields):
    """A veto rule with its state."""

    type: Annotated[str, Doc("How it decides, such as `condition` or a handler type.")]
    enabled: bool
    refused: Annotated[int, Doc("Operations that it refused.")]
    passed: Annotated[int, Doc("Operations that it objected to but let pass.")]
    last: Objection | None
    nodes: Annotated[list[str], Doc("The nodes whose configuration files define it.")]
    by_request: Annotated[bool, Doc("Whether `veto.set` defined it.")]
    differing: Annotated[list[str], Doc("The sources whose definition is not the active one.")]
