"""The columns of the request table.

The table has a row for each request that a node serves. The client port, the state machine, the
clients and the reference all read it. A feature's module declares a row like this:

    @Request("delete", MUTATION, "cluster.core.machine.kv:delete", "keys.write key", BOUNDED)
    def delete(key: str, expected_revision: Count | None = None) -> int: ...

The permission is an action, here with the argument that holds its scope, or a function such as
`"events()"`. An *operation* is a request as it is stored in the Raft log, and an *entry version* is
a version of that log's format.
"""

from collections.abc import Callable
from enum import Enum
from functools import cached_property
from importlib import import_module
from inspect import signature
from typing import Any, Final, NamedTuple, Self, get_type_hints


class Kind(Enum):
    """How a node serves a request, and how it calls the request's function."""

    MUTATION = "mutation"
    """A log operation of the same name: `function(apply, *arguments)`."""
    PARKED = "parked"
    """A mutation that waits at the node until there may be events for the caller
    (cluster/core/server/fetching.py)."""
    INTERNAL = "internal"
    """A log operation that only the cluster itself proposes."""
    NODE_INFO = "node info"
    """Information about the node, returned at once even without a leader."""
    CALLER_INFO = "caller info"
    """Information about the caller's connection, returned at once."""
    READ = "read"
    """A short read of the applied state."""
    PAGE = "page"
    """A longer read. A node runs one at a time."""
    SEARCH = "search"
    """A read that may scan all stored data. It runs in a thread, on its own database connection."""
    QUERY = "query"
    """An async task without side effects."""
    ACTION = "action"
    """An async task with side effects, which is not safe to retry. It gets the caller's
    principal."""
    STREAM = "stream"
    """A request with many responses."""
    AWAITED = "awaited"
    """A request that is started like a stream, and gets one response when something happens."""
    ONE_WAY = "one-way"
    """A message without a response."""


class Growth(Enum):
    """Whether a request is refused while the disks are nearly full."""

    BOUNDED = "bounded"
    """Served: a removal, or bookkeeping and repairs that need little space."""
    GROWS = "grows"
    """Refused: repeating it would fill the disk."""
    BY_CONTENT = "by content"
    """Refused if an operation inside it grows the state."""


(
    MUTATION, PARKED, INTERNAL, NODE_INFO, CALLER_INFO, READ, PAGE, SEARCH, QUERY, ACTION, STREAM,
    AWAITED, ONE_WAY,
) = Kind  # fmt: skip
BOUNDED, GROWS, BY_CONTENT = Growth
ALL_EFFECTS: Final = "put delete publish respond job"
"""The `vetoed` column of a request that may contain any effect."""

_ADMINISTRATION: Final = (
    "admin", "handlers", "jobs.manage", "job.move()", "group.manage()", "schedules.write",
    "vetoes.write", "queue.define()",
)  # fmt: skip


class Argument(NamedTuple):
    """One positional argument of a request."""

    name: str
    type: Any
    is_optional: bool  # it may be null, or omitted at the end
    is_logged: bool = True  # false: the client port uses it, and it is not part of the operation


class _Columns(NamedTuple):
    name: str
    kind: Kind
    function: str  # the implementation, as module:function
    permission: str  # the required grant (cluster/core/access/permissions.py); empty: none
    growth: Growth | None = None  # required if it changes the state
    since: int = 3  # the entry version that introduced it; older entries do not know it
    arguments_since: tuple[int, ...] = ()  # the same for its last arguments, if they came later
    changes_access: bool = False  # may change tokens, roles or the rights of certificates
    effect: bool = False  # a handler may return it, to be applied inside a checkpoint
    revocable: bool = False  # may be rejected after it began to write, so it gets a savepoint
    guard: str = ""  # what the client port checks before it proposes the operation
    audit: str | None = None  # the request name in `hooks.audit.changed`; empty: no such event
    nests: str = ""  # where it contains other operations (cluster/core/machine/nesting.py)
    vetoed: str = ""  # the veto rule operations that apply to it, separated by spaces
    wakes_fetches: bool = False  # may make events available to a group without adding an event
    in_series: bool = False  # a client may send several as one `series`
    is_idempotent: bool = False  # a mutation that clients send and retry without a session
    is_sent_once: bool = False  # a workflow may not repeat it if its task was cancelled meanwhile
    is_urgent: bool = False  # keeps accepted work alive or completes it, so it passes new work
    in_txn: bool = False  # a read that a transaction may contain
    also: str = ""  # further grants that depend on the state (cluster/core/access/permissions.py)
    handles: str = ""  # the same for the events or jobs that it reports on, which it must read
    # how a webhook's owner may send it (cluster/features/webhooks/owner_permissions.py)
    for_owner: str = ""
    # how `handlers.manage` allows it (cluster/features/handlers/permissions.py)
    for_deployer: str = ""
    paged_by: str = ""  # the field of a list's rows that is the `after` of the next page
    ends_pages_early: bool = False  # a page of this list is also limited in bytes
    # how its result, or [each row], is redacted (cluster/core/access/redaction.py)
    redact: str = ""
    is_local: bool = False  # a task on this node alone, which needs no leader
    only_reads: bool = False  # an action that is too costly to retry, but may end at any point
    gets_authorizer: bool = False  # an action that gets the caller's Authorizer, not its principal
    gets_caller: bool = False  # a query or search that gets its connection's Caller
    # module:function that splits it if too costly (cluster/core/server/splitting.py)
    halve: str = ""
    by_ticket: bool = False  # a stream ticket allows it, if the ticket covers its `pattern`


class Request(_Columns):
    """A row of the table. It decorates a function without a body, which declares the arguments,
    the result and the description."""

    _declaration: Callable[..., Any]

    @property
    def allows_deployer(self) -> bool:
        """Whether `handlers.manage` allows it. The rule "reader" asks for `topics.read` instead."""
        return self.for_deployer not in ("", "reader")

    def __call__(self, declaration: Callable[..., Any]) -> Self:
        assert self.growth or not self.changes_state, f"{self.name} must declare its growth"
        self._declaration = declaration
        return self

    @property
    def description(self) -> str:
        """The docstring of the declaration, on one line."""
        return " ".join((self._declaration.__doc__ or "").split())

    @cached_property
    def arguments(self) -> tuple[Argument, ...]:
        """The arguments that a client sends, in order, without the consistency level."""
        return tuple(
            Argument(name, self._hints[name], each.default is None, each.kind != each.KEYWORD_ONLY)
            for name, each in signature(self._declaration).parameters.items()
        )

    @property
    def argument_names(self) -> tuple[str, ...]:
        """The names of `arguments`, without the cost of importing their types."""
        code = self._declaration.__code__
        return code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]

    @property
    def argument_annotations(self) -> dict[str, str]:
        """The types of `arguments` as source text, for a client, which cannot import them."""
        return {name: self._declaration.__annotations__[name] for name in self.argument_names}

    @cached_property
    def logged_arguments(self) -> tuple[Argument, ...]:
        """The arguments of the log operation."""
        return tuple(each for each in self.arguments if each.is_logged)

    def argument_counts(self, version: int) -> tuple[int, int]:
        """Return the least and the most arguments of the log operation in an entry version."""
        least = sum(not each.is_optional for each in self.logged_arguments)
        unknown = sum(since > version for since in self.arguments_since)
        return least, len(self.logged_arguments) - unknown

    @property
    def result(self) -> Any:
        """The type of the result."""
        return self._hints["return"]

    @cached_property
    def _hints(self) -> dict[str, Any]:
        """Resolve the annotations. Clients never get here, so they do not import the types."""
        feature = self._declaration.__module__.rpartition(".")[2]
        names = vars(import_module(f"{__package__}.types.base"))
        types = import_module(f"{__package__}.types.{feature}")
        return get_type_hints(self._declaration, names, {"t": types}, include_extras=True)

    @property
    def is_overridable(self) -> bool:
        """Whether `veto.override` accepts it."""
        return self.effect or (self.kind is Kind.MUTATION and bool(self.vetoed) and not self.nests)

    @cached_property
    def audited_as(self) -> str:
        """The request name under which the operation is audited; empty if it is not audited."""
        if self.audit is not None:
            return self.audit
        return self.name if self.kind is Kind.MUTATION and self.is_administration else ""

    @property
    def is_administration(self) -> bool:
        """Whether it changes how the cluster works, as opposed to its data."""
        return self.permission.partition(" ")[0] in _ADMINISTRATION

    @property
    def changes_state(self) -> bool:
        """Whether it may have taken effect when it fails midway."""
        return self.is_operation or self.kind is Kind.ACTION

    @property
    def is_cancellable(self) -> bool:
        """Whether a node stops working on it when its caller has left or has timed out."""
        return self.has_level or self.kind is Kind.QUERY or self.only_reads

    @property
    def is_operation(self) -> bool:
        """Whether it appears in log entries."""
        return self.kind in (Kind.MUTATION, Kind.PARKED, Kind.INTERNAL)

    @property
    def has_level(self) -> bool:
        """Whether it takes a consistency level."""
        return self.kind in (Kind.READ, Kind.PAGE, Kind.SEARCH)

    @cached_property
    def level_position(self) -> int:
        """The position of the level: after the arguments, unless the row declares `level`.

        A row does so when it gains arguments, because clients already send the level there.
        """
        names = self.argument_names
        return names.index("level") if "level" in names else len(names)

    @property
    def ends_with_level(self) -> bool:
        """Whether a consistency level may follow its arguments."""
        return self.has_level and self.level_position == len(self.arguments)
