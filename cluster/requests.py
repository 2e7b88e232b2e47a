"""Every request of the cluster and every operation of its log: one row each.

The client port, the state machine, the clients and docs/reference/protocol.md all go by this table.
A row names its function and does not import it: a client asks only what may be repeated, and need
not load a node for that.

Arguments stand in their order as `name`, `name:type` or, where nil or nothing will do, with a `?`.
The port checks what has a type (cluster/server/arguments.py). The state machine checks the
arguments of operations itself, since it must not trust the log; what follows a `|` stays at the
port.
"""

from __future__ import annotations

from enum import Enum
from functools import cached_property
from typing import Final, NamedTuple


class Kind(Enum):
    """What becomes of a request, and how its function is called."""

    MUTATION = "mutation"
    """An operation of the log, under the same name: `function(apply, *arguments)`."""
    PARKED = "parked"
    """The same, but proposed only when there may be something for the caller
    (cluster/server/fetching.py)."""
    OWN = "own"
    """An operation for which no client may ask: the cluster proposes it by itself."""
    FACT = "fact"
    """Answered on the spot, whatever the cluster does: `function(node, *arguments)`."""
    SELF = "self"
    """What concerns whoever asks, answered on the spot: `function(connection, *arguments)`."""
    READ = "read"
    """A short look at the applied state: `function(server, *arguments)`."""
    PAGE = "page"
    """A longer one, one at a time."""
    SEARCH = "search"
    """One that may go through all that is stored, in a thread and on a connection of its own:
    `function(server, *arguments, state)`."""
    QUESTION = "question"
    """A task that only looks: `await function(node, *arguments)`."""
    DEED = "deed"
    """A task that does something, and would do it again: `await function(node, caller's principal,
    *arguments)`."""
    STREAM = "stream"
    """Answered again and again: `function(server, caller, request id, *arguments)`."""
    AWAITED = "awaited"
    """Answered once, when something has happened: called as a stream."""
    ONE_WAY = "one-way"
    """Never answered: `function(caller, *arguments)`."""


class Growth(Enum):
    """Whether a request is refused while the disks are nearly full (`disk_space.py`)."""

    BOUNDED = "bounded"
    """Served: a read, a removal, or bookkeeping and repairs that need little space."""
    GROWS = "grows"
    """Refused: repeating it would fill the disk."""
    BY_CONTENT = "by content"
    """Refused if something that it contains grows the state."""


class Argument(NamedTuple):
    """One argument of a request."""

    name: str
    type: str  # the name of its check, or nothing
    is_optional: bool


_ADMINISTRATION: Final = (
    "admin", "handlers", "jobs.manage", "job.move()", "group.manage()", "schedules.write",
    "vetoes.write",
)  # fmt: skip


class _Fields(NamedTuple):
    name: str
    kind: Kind
    text: str  # its arguments
    function: str  # module:function
    permission: (
        str  # what a caller must be granted (cluster/access/permissions.py); nothing: all may
    )
    growth: Growth
    since: int = 3  # the entry version that introduced it; in older entries it is unknown
    effect: bool = False  # a handler may return it, to be done inside a checkpoint
    revocable: bool = False  # may be refused after it began to write: runs under a savepoint
    guard: str = ""  # what the port looks into before it proposes it (cluster/server/dispatch.py)
    told: str | None = None  # as which request `hooks.audit.changed` tells it; "": it does not
    nests: str = ""  # where it contains other operations (cluster/nesting.py)
    vetoed: str = ""  # the operations of veto rules that see it, separated by spaces
    wakes_fetches: bool = False  # may make events available to a group without adding an event
    in_series: bool = False  # a client may send several as one `series`
    in_txn: bool = False  # a read that a transaction may contain
    also: str = (
        ""  # what the state behind its name adds to `permission` (cluster/access/permissions.py)
    )
    redact: str = ""  # how its result, or [each row], is redacted (cluster/access/redaction.py)
    is_local: bool = False  # a task on this node alone, which needs no leader


class Request(_Fields):
    """A row of the table."""

    @cached_property
    def arguments(self) -> tuple[Argument, ...]:
        """Those of the request, with what stays at the port."""
        return parsed(self.text.replace("|", ""))

    @cached_property
    def logged(self) -> tuple[Argument, ...]:
        """Those of the operation."""
        return parsed(self.text.partition("|")[0])

    @cached_property
    def told_as(self) -> str:
        """As which request the log tells that somebody did it; nothing for what is no
        administration."""
        if self.told is not None:
            return self.told
        return self.name if self.kind is Kind.MUTATION and self.is_administration else ""

    @property
    def is_administration(self) -> bool:
        """Whether it changes how the cluster works, and not what is in it."""
        return self.permission.partition(" ")[0] in _ADMINISTRATION

    @property
    def changes_state(self) -> bool:
        """Whether it may have taken effect when it fails midway."""
        return self.is_operation or self.kind is Kind.DEED

    @property
    def is_operation(self) -> bool:
        """Whether entries of the log have it."""
        return self.kind in (Kind.MUTATION, Kind.PARKED, Kind.OWN)


def parsed(text: str) -> tuple[Argument, ...]:
    """Arguments as the tables write them."""
    found = []
    for part in text.split():
        name, _, kind = part.removesuffix("?").partition(":")
        found.append(Argument(name, kind, part.endswith("?")))
    return tuple(found)


(
    MUTATION, PARKED, OWN, FACT, SELF, READ, PAGE, SEARCH, QUESTION, DEED, STREAM, AWAITED,
    ONE_WAY,
) = Kind  # fmt: skip
BOUNDED, GROWS, BY_CONTENT = Growth
_EFFECTS: Final = "put delete publish respond job"

# fmt: off
_ROWS: Final = (
    # keys and transactions
    Request("put", MUTATION, "key value ttl_ms? expected_revision?",
            "cluster.machine.kv:put", "keys.write key", GROWS, effect=True, vetoed="put",
            in_series=True),
    Request("delete", MUTATION, "key expected_revision?",
            "cluster.machine.kv:delete", "keys.write key", BOUNDED, effect=True, vetoed="delete"),
    Request("batch", MUTATION, "items",
            "cluster.machine.transactions:batch", "items()", BY_CONTENT, effect=True,
            nests="items", vetoed="put delete"),
    Request("txn", MUTATION, "compares success failure?",
            "cluster.machine.transactions:txn", "txn()", BY_CONTENT, effect=True, nests="branches",
            vetoed="put delete publish job"),
    Request("kv.expire", OWN, "steady_ms keys_max?",
            "cluster.machine.kv:expire", "", BOUNDED),
    Request("get", READ, "key:text",
            "cluster.server.keys:get", "keys.read key", BOUNDED, in_txn=True),
    Request("range", PAGE, "start:text end:text? limit:count? after:text? keys_only:boolean?",
            "cluster.server.keys:range_", "range()", BOUNDED, in_txn=True),
    Request("count", SEARCH, "start:text end:text?",
            "cluster.server.keys:count", "range()", BOUNDED),

    # events
    Request("publish", MUTATION, "topic key payload content_type? headers? options?",
            "cluster.machine.publishing:publish", "topics.publish topic", GROWS, effect=True,
            vetoed="publish", in_series=True),
    Request("publish_batch", MUTATION, "items",
            "cluster.machine.publishing:publish_batch",
            "events()", GROWS, effect=True, nests="events", vetoed="publish"),
    Request("publish_later", MUTATION,
            "topic key payload content_type headers options delay_ms at_wall_ms?",
            "cluster.machine.publishing:publish_later", "topics.publish topic", GROWS, effect=True,
            vetoed="publish"),
    Request("delayed.cancel", MUTATION, "id",
            "pubsub.publishing.delayed:cancel", "delayed()", BOUNDED, effect=True),
    Request("delayed.publish", OWN, "steady_ms events_max",
            "pubsub.publishing.delayed:publish", "", BOUNDED),
    Request("message.forget", OWN, "elapsed_ms",
            "pubsub.publishing.message_ids:forget", "", BOUNDED),
    Request("subscribe", STREAM,
            "pattern:pattern start:anything credits:count watch:boolean_or_text?",
            "cluster.server.streams:subscribe", "subscribe()", BOUNDED),
    Request("credit", ONE_WAY, "request_id:count credits:count",
            "cluster.server.streams:credit", "", BOUNDED),
    Request("cancel", ONE_WAY, "request_id:count",
            "cluster.server.streams:cancel", "", BOUNDED),
    Request("events.read", PAGE, "from_revision:count pattern:pattern? limit:count?",
            "cluster.server.event_store:read", "read()", BOUNDED, redact="page"),
    Request("events.get", PAGE, "revision:count",
            "cluster.server.event_store:get", "all_events()", BOUNDED),
    Request("events.kept", PAGE, "from_revision:count pattern:pattern?",
            "cluster.server.event_store:kept_from", "read()", BOUNDED),
    Request("events.query", SEARCH, "filter:filter? cursor:count? limit:count? descending:boolean?",
            "cluster.server.event_store:query", "query()", BOUNDED, redact="page"),
    Request("events.trace", SEARCH, "correlation_id:identifier limit:count?",
            "cluster.server.event_store:trace", "all_events()", BOUNDED),
    Request("topics.list", PAGE, "after:text? limit:count?",
            "cluster.server.listings:topics", "observe", BOUNDED),
    Request("delayed.list", PAGE, "after:count? limit:count?",
            "cluster.server.listings:delayed_events", "all_events()", BOUNDED),

    # request and reply
    Request("emit", MUTATION, "topic key payload content_type headers options timeout_ms",
            "cluster.machine.replies:emit", "topics.publish topic", GROWS, since=9, effect=True,
            vetoed="publish"),
    Request("respond", MUTATION, "id payload content_type? headers?",
            "cluster.machine.replies:respond", "respond()", GROWS, since=9, effect=True,
            vetoed="respond"),
    Request("reply.wait", AWAITED, "id:count timeout_ms:count?",
            "cluster.server.replies:wait", "", BOUNDED),
    Request("reply.forget", MUTATION, "id later?",
            "pubsub.publishing.replies:forget", "", BOUNDED, since=9),
    Request("reply.expire", OWN, "steady_ms",
            "pubsub.publishing.replies:expire", "", BOUNDED, since=9),

    # sessions
    Request("session.open", MUTATION, "",
            "cluster.machine.machine:Machine.open_session", "", BOUNDED),
    Request("session.close", MUTATION, "client_id",
            "cluster.machine.machine:Machine.close_session", "", BOUNDED),
    Request("session.expire", OWN, "elapsed_ms",
            "cluster.machine.machine:Machine.expire_sessions", "", BOUNDED),

    # consumer groups
    Request("group.define", MUTATION, "group pattern partitions start version options?",
            "hooks.replicated.handler_groups:define",
            "group.define()", BOUNDED, revocable=True, guard="group", also="pattern"),
    Request("group.remove", MUTATION, "group",
            "pubsub.groups:remove", "group.manage()", BOUNDED, revocable=True, guard="group",
            also="contents"),
    Request("group.join", MUTATION, "group member ttl_ms predecessor?",
            "pubsub.consumer_groups.membership:join",
            "group.work()", BOUNDED, revocable=True, guard="group", also="session"),
    Request("group.keepalive", MUTATION, "member",
            "pubsub.consumer_groups.membership:keepalive",
            "member()", BOUNDED, revocable=True, guard="member"),
    Request("group.leave", MUTATION, "member group?",
            "pubsub.consumer_groups.membership:leave",
            "member()", BOUNDED, revocable=True, guard="member", wakes_fetches=True),
    Request("group.expire", OWN, "elapsed_ms",
            "pubsub.consumer_groups.membership:expire", "", BOUNDED, revocable=True,
            wakes_fetches=True),
    Request("group.rebalance", OWN, "elapsed_ms",
            "pubsub.groups:rebalance", "", BOUNDED),
    Request("group.checkpoint", MUTATION, "group member partitions effects",
            "hooks.replicated.completion:checkpoint", "complete()", BY_CONTENT, revocable=True,
            guard="group", nests="effects", vetoed=_EFFECTS, also="named events"),
    Request("group.consume", STREAM, "group:text member:text credits:count",
            "cluster.server.consumption:consume", "group.work()", BOUNDED),
    Request("group.fetch", PARKED,
            "group:text member:text events_max:count bytes_max:count | wait_ms:count?"
            " tells_lease:boolean?",
            "pubsub.consumer_groups.competing:fetch", "group.work()", BOUNDED, redact="fetched"),
    Request("group.settle", MUTATION, "group member answers effects",
            "pubsub.consumer_groups.competing:settle", "complete()", BY_CONTENT, guard="group",
            nests="effects", vetoed=_EFFECTS, wakes_fetches=True),
    Request("lease.expire", OWN, "elapsed_ms",
            "pubsub.consumer_groups.competing:expire", "", BOUNDED, wakes_fetches=True),
    Request("group.seek", MUTATION, "group start",
            "pubsub.groups:seek", "group.manage()", BOUNDED, revocable=True, wakes_fetches=True,
            also="contents"),
    Request("group.pause", MUTATION, "group",
            "pubsub.groups:pause", "group.manage()", BOUNDED),
    Request("group.resume", MUTATION, "group",
            "hooks.replicated.handler_groups:resume", "group.manage()", BOUNDED,
            wakes_fetches=True),
    Request("group.skip", MUTATION, "group revision",
            "pubsub.groups:skip", "group.manage()", BOUNDED, also="contents"),
    Request("group.discard", MUTATION, "group revisions",
            "pubsub.groups:discard", "group.manage()", BOUNDED, revocable=True, also="letters"),
    Request("group.describe", PAGE, "group:text",
            "cluster.server.consumption:describe", "group.read()", BOUNDED),
    Request("group.list", SEARCH, "after:text? limit:count?",
            "cluster.server.consumption:list_groups", "observe", BOUNDED),
    Request("dlq.list", PAGE, "group:text after:count? limit:count?",
            "cluster.server.listings:letters", "group.read()", BOUNDED, redact="[letter]"),
    Request("dlq.show", PAGE, "group:text revision:count",
            "cluster.server.listings:letter", "group.read()", BOUNDED, also="letter",
            redact="letter"),
    Request("dlq.edit", MUTATION, "group revision payload content_type? headers?",
            "cluster.machine.dead_letters:edit", "letter.edit()", GROWS, revocable=True),
    Request("dlq.redrive", MUTATION, "group revisions",
            "pubsub.consumer_groups.dead_letters:redrive", "group.manage()", GROWS, told="",
            wakes_fetches=True, also="letters"),
    Request("replay.start", MUTATION, "group from_revision to_revision? options?",
            "pubsub.consumer_groups.replays:start", "group.manage()", GROWS, told="",
            also="pattern"),
    Request("replay.cancel", MUTATION, "id",
            "pubsub.consumer_groups.replays:cancel", "groups()", BOUNDED),
    Request("replay.step", OWN, "id events_max",
            "pubsub.consumer_groups.replays:step", "", GROWS),
    Request("replay.list", PAGE, "",
            "cluster.server.listings:replays_", "observe", BOUNDED, redact="[replay]"),

    # what is kept
    Request("retention.set", MUTATION, "pattern max_age_ms max_events? max_bytes?",
            "pubsub.retention:set_rule", "admin", BOUNDED),
    Request("retention.delete", MUTATION, "pattern",
            "pubsub.retention:delete_rule", "admin", BOUNDED),
    Request("retention.cap", MUTATION, "max_events max_bytes?",
            "pubsub.retention:set_cap", "admin", BOUNDED),
    Request("retention.trim", OWN, "batches_max",
            "pubsub.retention:trim", "", BOUNDED),
    Request("retention.list", PAGE, "",
            "cluster.server.listings:retention_rules", "observe", BOUNDED),
    Request("capture.set", MUTATION, "prefix mode bytes?",
            "hooks.replicated.capture:set_rule", "admin", BOUNDED),
    Request("capture.delete", MUTATION, "prefix",
            "hooks.replicated.capture:delete_rule", "admin", BOUNDED),
    Request("capture.seed", OWN, "rules",
            "hooks.replicated.capture:seed", "", BOUNDED),
    Request("capture.list", PAGE, "",
            "cluster.server.listings:capture_rules", "observe", BOUNDED),

    # jobs
    Request("job.submit", MUTATION, "queue name payload content_type? headers? options?",
            "cluster.jobs.operations:submit", "jobs.submit queue", GROWS, since=7, effect=True,
            vetoed="job"),
    Request("job.cancel", MUTATION, "queue ids grace_ms?",
            "pubsub.jobs.changes:cancel", "jobs.manage queue", BOUNDED, since=7, effect=True,
            wakes_fetches=True, also="moved jobs"),
    Request("job.retry", MUTATION, "queue ids",
            "pubsub.jobs.changes:retry", "jobs.manage queue", BOUNDED, since=7, wakes_fetches=True,
            also="moved jobs"),
    Request("job.change", MUTATION, "queue ids options",
            "pubsub.jobs.changes:change", "jobs.manage queue", BOUNDED, since=7,
            wakes_fetches=True, also="moved jobs"),
    Request("job.move", MUTATION, "queue ids to",
            "pubsub.jobs.moving:move", "job.move()", GROWS, since=7, revocable=True,
            wakes_fetches=True, also="moved jobs"),
    Request("job.note", MUTATION, "queue member id token progress text",
            "pubsub.jobs.changes:note", "jobs.work queue", GROWS, since=7),
    Request("job.due", OWN, "steady_ms",
            "pubsub.jobs.changes:pass_time", "", BOUNDED, since=7, wakes_fetches=True),
    Request("job.show", PAGE, "queue:text id:count",
            "cluster.server.listings:job", "jobs.read queue", BOUNDED, also="moved job",
            redact="job"),
    Request("job.list", SEARCH, "queue:text filter:options? after:count? limit:count?",
            "cluster.server.listings:jobs", "jobs.read queue", BOUNDED, also="job filter",
            redact="[listed_job]"),
    Request("job.find", SEARCH, "queue:text filter:options? after:count?",
            "cluster.server.listings:job_ids", "jobs.read queue", BOUNDED, also="job filter"),
    Request("job.wait", QUESTION, "queue:text id:count timeout_ms:count?",
            "cluster.jobs.waiting:wait", "jobs.read queue", BOUNDED, also="moved job",
            redact="job"),
    Request("queue.define", MUTATION, "queue options?",
            "pubsub.jobs.queues:define", "jobs.manage queue", BOUNDED, since=7, wakes_fetches=True),
    Request("queue.remove", MUTATION, "queue",
            "pubsub.jobs.removing:remove", "jobs.manage queue", BOUNDED, since=7),
    Request("queue.show", READ, "queue:text",
            "cluster.server.listings:queue", "jobs.read queue", BOUNDED),
    Request("queue.list", PAGE, "after:text?",
            "cluster.server.listings:queues", "observe", BOUNDED),

    # schedules
    Request("schedule.add", DEED, "name:text timing:options effects:anything options:options?",
            "cluster.schedules.admin:add", "schedule()", GROWS, vetoed=_EFFECTS,
            nests="schedule", also="effects"),
    Request("schedule.remove", MUTATION, "name",
            "hooks.schedules.state:remove", "schedules.write name", BOUNDED, since=6),
    Request("schedule.pause", MUTATION, "name",
            "hooks.schedules.state:pause", "schedules.write name", BOUNDED, since=6),
    Request("schedule.resume", DEED, "name:text",
            "cluster.schedules.admin:resume", "schedules.write name", BOUNDED, also="effects"),
    Request("schedule.run", DEED, "name:text from_ms:count? to_ms:count?",
            "cluster.schedules.admin:run", "schedules.write name", GROWS, also="effects"),
    Request("schedule.list", PAGE, "after:text? limit:count?",
            "cluster.server.listings:schedules_", "schedules()", BOUNDED, redact="schedules"),
    Request("schedule.show", READ, "name:text",
            "cluster.server.listings:schedule", "schedules.read name", BOUNDED, redact="schedule"),
    Request("schedule.next", QUESTION, "name:text number:count?",
            "cluster.schedules.admin:coming", "schedules.read name", BOUNDED),
    Request("schedule.define", OWN, "name definition slot_ms due_ms shown_ms?",
            "hooks.schedules.state:define", "", GROWS, since=6, told="schedule.add"),
    Request("schedule.declare", OWN, "node name definition slot_ms? due_ms? shown_ms?",
            "cluster.machine.machine:Machine.declare_schedule", "", BOUNDED, since=6),
    Request("schedule.restart", OWN, "name slot_ms due_ms shown_ms? digest?",
            "hooks.schedules.state:restart", "", BOUNDED, since=6, told="schedule.resume"),
    Request("schedule.fire", OWN, "firings",
            "hooks.schedules.state:fire", "", GROWS, since=6),
    Request("schedule.move", OWN, "moves",
            "hooks.schedules.state:move", "", BOUNDED, since=6),
    Request("schedule.act", OWN, "name slots_ms digest?",
            "hooks.schedules.state:act", "", GROWS, since=6, told="schedule.run"),

    # handlers
    Request("hook.register", OWN, "node handlers",
            "cluster.machine.machine:Machine.register_hooks", "", BOUNDED, revocable=True),
    Request("hook.settings", MUTATION, "settings node?",
            "cluster.machine.machine:Machine.change_hook_settings", "admin", BOUNDED, told=""),
    Request("hook.enable", MUTATION, "handler start?",
            "hooks.replicated.switches:enable", "handlers", BOUNDED, revocable=True, also="start"),
    Request("hook.disable", MUTATION, "handler reason?",
            "hooks.replicated.switches:disable", "handlers", BOUNDED),
    Request("hook.forget", MUTATION, "handler",
            "hooks.replicated.switches:forget", "handlers", BOUNDED, also="handler contents"),
    Request("hook.failing", OWN, "handler limit_ms? error?",
            "hooks.webhooks.failure_state:note", "", BOUNDED, since=9),
    Request("hook.trigger", OWN, "topic key payload content_type?",
            "hooks.replicated.trigger:trigger", "", GROWS),
    Request("hooks.list", QUESTION, "",
            "cluster.node.hooks.requests:list_", "observe", BOUNDED, redact="[handler]"),
    Request("hooks.info", QUESTION, "handler:text",
            "cluster.node.hooks.requests:info", "observe", BOUNDED, redact="handler"),
    Request("hooks.metrics", QUESTION, "handler:text?",
            "cluster.node.hooks.requests:metrics", "observe", BOUNDED),
    Request("hooks.settings", QUESTION, "",
            "cluster.node.hooks.requests:settings", "observe", BOUNDED),
    Request("hooks.events", QUESTION, "",
            "cluster.node.hooks.requests:events", "observe", BOUNDED),
    Request("hooks.history", QUESTION, "handler:text limit:count?",
            "cluster.node.hooks.requests:history", "explain()", BOUNDED),
    Request("hooks.explain", QUESTION, "question:options",
            "cluster.node.hooks.requests:explain", "explain()", BOUNDED),
    Request("hooks.wait", QUESTION, "handler:text revision:count timeout_ms:count?",
            "cluster.node.hooks.requests:wait", "observe", BOUNDED, redact="outcome"),
    Request("hooks.test", DEED, "handler:text first:count last:count? options:options?",
            "cluster.node.hooks.requests:test", "back_test()", BOUNDED, is_local=True),
    Request("hooks.trigger", DEED, "topic:text payload:anything? key:text? content_type:text?",
            "cluster.node.hooks.requests:trigger", "handlers", GROWS),

    # webhooks that the cluster knows
    Request("webhook.create", DEED, "definition:options options:options?",
            "cluster.webhooks.admin:create", "webhook.create()", GROWS),
    Request("webhook.update", DEED, "webhook:text definition:options options:options?",
            "cluster.webhooks.admin:update", "webhook()", GROWS, redact="webhook"),
    Request("webhook.rotate", DEED, "webhook:text overlap_ms:count? secret:text?",
            "cluster.webhooks.admin:rotate", "webhook()", BOUNDED, redact="webhook"),
    Request("webhook.enable", DEED, "webhook:text start:anything?",
            "cluster.webhooks.admin:enable", "handlers", BOUNDED, also="start", redact="webhook"),
    Request("webhook.delete", MUTATION, "webhook",
            "hooks.webhooks.state:delete", "handlers", BOUNDED, since=9, revocable=True,
            also="handler contents"),
    Request("webhook.list", PAGE, "",
            "cluster.webhooks.queries:list_", "observe", BOUNDED, redact="[webhook]"),
    Request("webhook.show", READ, "webhook:text",
            "cluster.webhooks.queries:show", "observe", BOUNDED, redact="webhook"),
    Request("webhook.test", DEED, "webhook:text event:options?",
            "cluster.webhooks.admin:test", "webhook.test()", BOUNDED),
    Request("webhook.deliveries", PAGE, "webhook:text before:count? limit:count?",
            "cluster.webhooks.queries:deliveries_", "observe", BOUNDED, redact="[delivery]"),
    Request("webhook.answer", PAGE, "webhook:text number:count",
            "cluster.webhooks.queries:answer", "webhook.answer()", BOUNDED),
    Request("webhook.resend", DEED, "webhook:text revision:count",
            "cluster.webhooks.admin:resend", "handlers", GROWS, also="handler contents"),
    Request("webhook.recover", DEED, "webhook:text since_ms:count",
            "cluster.webhooks.admin:recover", "handlers", GROWS, also="handler contents"),
    Request("webhook.add", OWN,
            "webhook node policy definition contents is_verified?",
            "hooks.webhooks.state:define", "", GROWS, since=9, revocable=True,
            told="webhook.create"),
    Request("webhook.change", OWN,
            "webhook node policy definition contents is_verified?",
            "hooks.webhooks.state:define", "", GROWS, since=9, revocable=True,
            told="webhook.update"),
    Request("webhook.rekey", OWN,
            "webhook node policy definition contents is_verified?",
            "hooks.webhooks.state:define", "", BOUNDED, since=9, revocable=True,
            told="webhook.rotate"),
    Request("webhook.verified", OWN, "webhook version",
            "hooks.webhooks.state:verified", "", BOUNDED, since=9, told="webhook.enable"),

    # what may not be written
    Request("veto.set", DEED, "rule:options",
            "cluster.vetoes.node_rules:set_rule", "vetoes.write", GROWS, also="new rule"),
    Request("veto.remove", MUTATION, "name",
            "hooks.vetoes.state:remove", "vetoes.write", BOUNDED, since=9),
    Request("veto.enable", MUTATION, "name",
            "hooks.vetoes.state:enable", "vetoes.write", BOUNDED, since=9, also="stored rule"),
    Request("veto.disable", MUTATION, "name",
            "hooks.vetoes.state:disable", "vetoes.write", BOUNDED, since=9),
    Request("veto.override", MUTATION, "reason name args",
            "cluster.machine.machine:Machine.override_vetoes", "override()", BY_CONTENT, since=9,
            nests="request"),
    Request("veto.list", PAGE, "",
            "cluster.server.listings:veto_rules", "observe", BOUNDED, redact="[rule]"),
    Request("veto.define", OWN, "rule",
            "hooks.vetoes.state:define", "", GROWS, since=9, told="veto.set"),
    Request("veto.declare", OWN, "node rules",
            "cluster.machine.machine:Machine.declare_vetoes", "", BOUNDED, since=9),
    Request("veto.refuse", OWN, "rule operation about reason",
            "hooks.vetoes.state:refuse", "", GROWS, since=9),

    # who may do what
    Request("whoami", SELF, "",
            "cluster.server.admission:whoami", "", BOUNDED),
    Request("token.create", DEED,
            "name:text grants:names? roles:names? lifetime_ms:count? is_certificate:boolean?",
            "cluster.access.admin:create", "admin", BOUNDED),
    Request("token.change", DEED, "name:text grants:names? roles:names? lifetime_ms:count?",
            "cluster.access.admin:change", "admin", BOUNDED),
    Request("token.rotate", DEED, "name:text overlap_ms:count? lifetime_ms:count?",
            "cluster.access.admin:rotate", "admin", BOUNDED),
    Request("token.revoke", MUTATION, "name",
            "cluster.access.state:revoke", "admin", BOUNDED, since=8),
    Request("token.list", PAGE, "after:text?",
            "cluster.server.listings:tokens", "admin", BOUNDED),
    Request("token.show", READ, "name:text",
            "cluster.server.listings:token", "admin", BOUNDED),
    Request("role.set", DEED, "name:text grants:names",
            "cluster.access.admin:set_role", "admin", BOUNDED),
    Request("role.list", PAGE, "",
            "cluster.server.listings:roles", "admin", BOUNDED),
    Request("role.remove", MUTATION, "name",
            "cluster.access.state:remove_role", "admin", BOUNDED, since=8),
    Request("certificate_role.set", MUTATION, "role",
            "cluster.access.state:set_certificate_role", "admin", BOUNDED, since=10),
    Request("certificate_role.show", READ, "",
            "cluster.server.admission:certificate_role", "admin", BOUNDED),
    Request("access.create", OWN, "name id hash grants roles lifetime_ms",
            "cluster.access.state:create", "", BOUNDED, since=8, told="token.create"),
    Request("access.change", OWN, "name grants? roles? lifetime_ms?",
            "cluster.access.state:change", "", BOUNDED, since=8, told="token.change"),
    Request("access.rotate", OWN, "name id hash overlap_ms lifetime_ms?",
            "cluster.access.state:rotate", "", BOUNDED, since=8, told="token.rotate"),
    Request("access.role", OWN, "name grants",
            "cluster.access.state:set_role", "", BOUNDED, since=8, told="role.set"),
    Request("access.expire", OWN, "steady_ms",
            "cluster.access.state:expire", "", BOUNDED, since=8),

    # the cluster itself
    Request("ping", FACT, "",
            "cluster.server.keys:ping", "", BOUNDED),
    Request("status", FACT, "",
            "cluster.server.keys:status", "observe", BOUNDED),
    Request("members", READ, "",
            "cluster.server.keys:members", "observe", BOUNDED),
    Request("member.add", DEED, "name:text address:text override:text?",
            "cluster.server.membership:add", "admin", BOUNDED, vetoed="member"),
    Request("member.promote", DEED, "name:text",
            "cluster.server.membership:promote", "admin", BOUNDED),
    Request("member.remove", DEED, "name:text members:names?",
            "cluster.server.membership:remove", "admin", BOUNDED),
    Request("leader.transfer", DEED, "name:text?",
            "cluster.server.membership:transfer", "admin", BOUNDED),
    Request("doctor.node", QUESTION, "",
            "cluster.node.doctor:findings", "observe", BOUNDED, is_local=True, redact="[finding]"),
    Request("doctor.scan", DEED, "",
            "cluster.node.doctor:scan", "admin", BOUNDED, is_local=True),
    Request("clock.correct", OWN, "offset_ms",
            "pubsub.wall_clock:correct", "", BOUNDED, since=4),
    Request("system.report", OWN, "code node start number data",
            "hooks.replicated.reports:report", "", BOUNDED),
    Request("health.report", OWN, "node state reason?",
            "hooks.replicated.reports:health", "", BOUNDED),
)
# fmt: on

REQUESTS: Final[dict[str, Request]] = {row.name: row for row in _ROWS}

PROPOSED: Final = frozenset(row.name for row in _ROWS if row.kind is MUTATION)
"""What becomes an operation as soon as a client asks."""
GUARDED: Final = frozenset(row.name for row in _ROWS if row.guard or row.nests)
"""Those of them that the port looks into first."""
CHECKED_ON_CURRENT_STATE: Final = frozenset(
    row.name
    for row in _ROWS
    if row.kind is MUTATION
    and not row.nests
    and (row.also or (row.permission.endswith("()") and not row.effect))
)
"""Those whose required grants depend on the state, so that a node must catch up to check them."""
ACTIONS: Final = frozenset(row.name for row in _ROWS if row.kind is DEED and not row.is_local)
"""Those that a node carries out in its own name, so that apply cannot check the caller's rights."""
MUTATIONS: Final = PROPOSED | {row.name for row in _ROWS if row.kind is PARKED}
"""What a client may repeat under its number: the cluster remembers the answer."""
READS: Final = frozenset(
    row.name
    for row in _ROWS
    if row.kind in (FACT, SELF, READ, PAGE, SEARCH, QUESTION, STREAM, AWAITED)
)
"""What a client may repeat because it changes nothing."""
