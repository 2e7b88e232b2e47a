"""Requests for handlers.

A handler processes the events that match its pattern, on the nodes or in a worker. Its policy is
the part of its configuration that the cluster stores, and its effects are the writes that are
committed with an event's completion. A hook on keys gets the existing keys and then their changes.

Names that start with `hook.` are operations of the Raft log. Those with `hooks.` are served by the
node that receives them.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED).

row.py explains all keywords. The main ones here are:

- `since`: the version of the log format that introduced the operation.
- `revocable`: the operation can be rejected after it began to write, and is then rolled back.
- `vetoed`: the kinds of veto rules that may refuse the request.
- `also`: a rule for further grants, such as reading the events that the request affects.
- `for_deployer`: a rule that admits a caller with only `handlers.manage`, for its own hooks.
- `redact`: a rule that hides what the caller may not read; `[name]` applies to each row.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tremula.requests.row import (
    ACTION,
    AWAITED,
    BOUNDED,
    GROWS,
    INTERNAL,
    MUTATION,
    ONE_WAY,
    QUERY,
    SEARCH,
    STREAM,
    Request,
)

if TYPE_CHECKING:
    from tremula.requests.types import handlers as t
    from tremula.requests.types.base import (
        AfterId,
        AfterName,
        Changed,
        Count,
        Done,
        Headers,
        Limit,
        Search,
        Start,
    )


@Request(
    "hook.register",
    INTERNAL,
    "cluster.features.handlers.operations:register",
    "",
    BOUNDED,
    revocable=True,
)
def hook_register(node: str, handlers: list[Any]) -> list[Any]:
    """Register the handlers of a node."""


@Request(
    "hook.settings",
    MUTATION,
    "cluster.features.handlers.operations:change_settings",
    "admin",
    BOUNDED,
    audit="",
)
def hook_settings(settings: t.HookSettings, node: str | None = None) -> list[t.SettingChange]:
    """Change the hook settings. With `node`, record the settings of that node's configuration
    file."""


@Request(
    "hook.enable",
    MUTATION,
    "hooks.replicated.switches:enable",
    "handlers",
    BOUNDED,
    revocable=True,
    also="start",
    for_deployer="handler",
)
def hook_enable(handler: str, start: Start | None = None) -> Changed:
    """Enable a disabled handler, by default at its current position. A paused group stays
    paused."""


@Request(
    "hook.disable",
    MUTATION,
    "hooks.replicated.switches:disable",
    "handlers",
    BOUNDED,
    for_owner="own",
    for_deployer="handler",
)
def hook_disable(handler: str, reason: str | None = None) -> Changed:
    """Disable a handler on all nodes. Its events wait."""


@Request(
    "hook.retry",
    MUTATION,
    "hooks.replicated.blocked_events:retry",
    "handlers",
    BOUNDED,
    since=17,
    for_deployer="handler",
)
def hook_retry(handler: str) -> Done:
    """End the backoff of a handler's failed events, so that they run now."""


@Request(
    "hook.give_up",
    MUTATION,
    "hooks.replicated.blocked_events:give_up",
    "handlers",
    BOUNDED,
    since=17,
    for_deployer="handler and event",
)
def hook_give_up(handler: str, revision: Count) -> Changed:
    """Make an event that blocks its key a dead letter: at once if it waits for a retry, or else
    when it fails. Return false if the handler has finished it, or does not get it."""


@Request(
    "hook.forget",
    MUTATION,
    "hooks.replicated.switches:forget",
    "handlers",
    BOUNDED,
    also="handler contents",
    for_deployer="handler",
)
def hook_forget(handler: str) -> Done:
    """Delete the groups and dead letters of a handler that no node defines and no worker runs.
    Its waiting calls expire, unless a successor has inherited them."""


@Request(
    "hook.deploy",
    INTERNAL,
    "cluster.features.handlers.ownership:deploy",
    "",
    BOUNDED,
    since=13,
    revocable=True,
)
def hook_deploy(
    node: str,
    policy: t.Configuration,
    enabled: bool,
    key_prefixes: list[str],
    is_reserved: bool,
    is_rollback: bool,
) -> bool:
    """Register a worker's handler. Return whether its policy is the active one."""


@Request(
    "hook.withdraw", INTERNAL, "cluster.features.handlers.ownership:withdraw", "", BOUNDED, since=13
)
def hook_withdraw(member: str, handlers: list[str], revision: Count) -> None:
    """Record the clean stop of a worker whose policies were active at `revision`."""


@Request(
    "hook.release",
    MUTATION,
    "cluster.features.handlers.ownership:release",
    "handlers",
    BOUNDED,
    since=13,
    for_deployer="handler",
)
def hook_release(handler: str) -> Changed:
    """Let another token, or the nodes, continue a worker's handler at its position."""


@Request(
    "hook.resync",
    MUTATION,
    "cluster.features.handlers.key_rounds:resync",
    "handlers",
    BOUNDED,
    since=13,
    arguments_since=(17,),
    for_deployer="handler",
)
def hook_resync(handler: str, force: bool | None = None) -> Done:
    """Run the `on_reset` of a hook on keys, and send it all keys again as new ones. A hook that
    reads previous values and has no `on_reset` would count each key twice, and needs `force`."""


@Request(
    "hook.dismiss",
    MUTATION,
    "cluster.features.handlers.key_rounds:dismiss",
    "handlers",
    BOUNDED,
    since=14,
    for_deployer="handler",
)
def hook_dismiss(handler: str) -> Changed:
    """Clear the report that a hook on keys needs a resync."""


@Request(
    "hook.feed", INTERNAL, "cluster.features.handlers.key_rounds:feed_hooks", "", GROWS, since=13
)
def hook_feed(elapsed_ms: Count) -> int:
    """Send a hook on keys its next existing keys and retries, and return their number."""


@Request(
    "hook.refuse", INTERNAL, "cluster.features.handlers.ownership:refuse", "", BOUNDED, since=13
)
def hook_refuse(code: str, detail: str) -> None:
    """Take the place of effects that a worker may not return, and reject them."""


@Request("hooks.attach", STREAM, "cluster.features.handlers.workers:WorkerSessions.attach", "")
def hooks_attach(
    worker: str,
    hooks: list[t.Configuration],
    is_resumed: bool | None = None,
    resumption: list[Any] | None = None,
) -> None:
    """Deploy a worker's hooks, and stream their attempts. Each hook needs `handlers.manage` for its
    name and the grants to read its events, and is otherwise refused. With `is_resumed`, the worker
    only reconnects, and replaces no policy. With `resumption`, it continues earlier sessions."""


@Request(
    "hook.worker_ended",
    MUTATION,
    "hooks.replicated.worker_identities:end_worker",
    "",
    BOUNDED,
    since=16,
    is_urgent=True,
)
def hook_worker_ended(secret: bytes) -> bool:
    """End the sessions that the caller's principal has attached with this secret, because their
    code has certainly ended. Return whether there were any."""


@Request("hooks.report", ONE_WAY, "cluster.features.handlers.workers:report", "")
def hooks_report(request_id: Count, messages: list[Any]) -> None:
    """Send the outcomes and heartbeats of a `hooks.attach` stream."""


@Request(
    "hook.failing", INTERNAL, "hooks.webhooks.failure_state:apply_report", "", BOUNDED, since=9
)
def hook_failing(handler: str, limit_ms: Count | None = None, error: str | None = None) -> bool:
    """Record whether a handler is failing. Return whether this disabled it."""


@Request(
    "hook.retrying", INTERNAL, "pubsub.group_state.first_failures:record", "", BOUNDED, since=13
)
def hook_retrying(group: str, revisions: list[Count]) -> None:
    """Record that the `retry_for` of these events has begun."""


@Request(
    "hook.calls_ended", INTERNAL, "hooks.replicated.passed_calls:forget", "", BOUNDED, since=16
)
def hook_calls_ended(group: str, partition: Count, revisions: list[Count]) -> None:
    """Forget the completions of calls that have passed a backlog, and have ended."""


@Request("hook.lost", INTERNAL, "hooks.replicated.key_outcomes:record_loss", "", BOUNDED, since=14)
def hook_lost(group: str, revisions: list[Count], was_alone: bool) -> None:
    """Record that a worker was lost while it ran these events."""


@Request("hook.trigger", INTERNAL, "hooks.replicated.trigger:trigger", "", GROWS)
def hook_trigger(
    topic: str, key: str | None, payload: bytes, content_type: str | None = None
) -> tuple[int, list[str]]:
    """Append a triggered event. Return its revision and the matching handlers."""


@Request(
    "hooks.list",
    QUERY,
    "cluster.features.handlers.requests:list_",
    "observe",
    redact="[handler]",
    paged_by="handler",
    for_deployer="handlers listed",
    gets_caller=True,
)
def hooks_list(
    omit_quiet: bool | None = None,
    after: AfterName | None = None,
    limit: Limit | None = None,
    search: Search | None = None,
) -> list[t.Handler]:
    """List the handlers; without `limit`, all of them. `omit_quiet` omits the on-demand webhooks,
    except the first 100 that have dead letters."""


@Request(
    "hooks.info",
    QUERY,
    "cluster.features.handlers.requests:info",
    "observe",
    redact="handler",
    for_deployer="handler",
)
def hooks_info(handler: str) -> t.HandlerDetails:
    """Describe a handler."""


@Request(
    "hooks.metrics",
    QUERY,
    "cluster.features.handlers.requests:metrics",
    "observe",
    for_deployer="handler or all",
    gets_caller=True,
)
def hooks_metrics(handler: str | None = None) -> list[t.HandlerMetrics]:
    """Return the counters of one handler, or of all."""


@Request("hooks.settings", QUERY, "cluster.features.handlers.requests:settings", "observe")
def hooks_settings() -> t.ActiveSettings:
    """Return the hook settings."""


@Request("hooks.events", QUERY, "cluster.features.handlers.requests:events", "observe")
def hooks_events() -> t.Catalogue:
    """Return the catalogue of system events."""


@Request(
    "hooks.history",
    QUERY,
    "cluster.features.handlers.requests:history",
    "explain()",
    for_deployer="handler",
    redact="history",
    gets_caller=True,
)
def hooks_history(handler: str, limit: Limit | None = None) -> t.NodeHistory:
    """Return the recent attempts of a handler on this node."""


@Request(
    "hooks.explain",
    QUERY,
    "cluster.features.handlers.requests:explain",
    "explain()",
    for_deployer="handlers explained",
    gets_caller=True,
)
def hooks_explain(question: t.ExplainQuery) -> t.Explanation:
    """Explain how handlers process an event. Of several nodes' rows, use the most detailed."""


@Request(
    "hooks.map",
    QUERY,
    "cluster.features.handlers.views.application_map:read",
    "observe",
    for_deployer="handler or all",
    gets_caller=True,
)
def hooks_map(handler: str | None = None, workflows: bool | None = None) -> t.ApplicationMap:
    """Return the map of the application, or of one handler with its inputs and outputs.
    With `workflows`, each workflow and signal is a node. Otherwise runs count as jobs."""


@Request(
    "hooks.story",
    SEARCH,
    "cluster.features.handlers.views.story:read",
    "keys.read key",
    for_deployer="reader",
    gets_caller=True,
)
def hooks_story(key: str, before: Count | None = None, limit: Limit | None = None) -> t.Story:
    """Return a key's events before a revision, what hooks did with each, its timers, and the runs
    and jobs that have it as an id, a key or a tag. Any grant to read topics or jobs also allows it,
    and it omits what the caller may not read. An empty page may not be the last."""


@Request(
    "hooks.wait",
    QUERY,
    "cluster.features.handlers.requests:wait",
    "observe",
    redact="outcome",
    for_deployer="handler and event",
)
def hooks_wait(handler: str, revision: Count, timeout_ms: Count | None = None) -> t.HandlerOutcome:
    """Wait up to 10 seconds for a handler to finish an event. With the scope `node`, it waits for
    every node. Repeat the request while the state is `pending`."""


@Request(
    "hooks.flush",
    QUERY,
    "cluster.features.handlers.requests:flush",
    "handlers",
    for_deployer="handler",
)
def hooks_flush(handler: str, revision: Count) -> bool:
    """Commit the effects that a handler has returned for an event, without waiting for more. Return
    false after two seconds if they are still pending. A hook's client sends this before its first
    request."""


@Request(
    "hooks.test",
    ACTION,
    "cluster.features.handlers.requests:test",
    "back_test()",
    BOUNDED,
    is_local=True,
)
def hooks_test(
    handler: str, first: Count, last: Count | None = None, options: t.BacktestOptions | None = None
) -> t.Backtest:
    """Test a handler against a range of revisions. It returns the revision to continue from."""


@Request("hooks.trigger", ACTION, "cluster.features.handlers.requests:trigger", "handlers", GROWS)
def hooks_trigger(
    topic: str, payload: Any = None, key: str | None = None, content_type: str | None = None
) -> t.Triggered:
    """Run the handlers that match a synthetic event. A payload other than a string or bytes is
    encoded as JSON."""


@Request("hook.long_waits", INTERNAL, "hooks.replicated.long_waits:record", "", BOUNDED, since=15)
def hook_long_waits(member: str, reports: dict[str, list[list[Any]]]) -> None:
    """Record why a member's keys wait long: `[reason, keys, revision]`, by group."""


# --- hazards ---

_HAZARDS: Final = "hooks.replicated.hazards"


@Request("hook.hazard", INTERNAL, f"{_HAZARDS}:record_of_hook", "", BOUNDED, since=15)
def hook_hazard(handler: str, function: str, kind: str, message: str) -> Done:
    """Record a hazard of a handler."""


@Request("job.hazard", MUTATION, f"{_HAZARDS}:record_of_job", "jobs.work queue", BOUNDED, since=15)
def job_hazard(queue: str, function: str, kind: str, message: str) -> Done:
    """Record a hazard of a worker's job. Callers with `observe` can read it."""


@Request(
    "hook.dismiss_hazards",
    MUTATION,
    f"{_HAZARDS}:dismiss",
    "handlers",
    BOUNDED,
    since=15,
    for_deployer="handler",
)
def hook_dismiss_hazards(handler: str) -> Changed:
    """Clear the hazards of a handler, or with `queue:NAME` those of a queue's workers."""


# --- calls and timers ---

_CALLS: Final = "cluster.features.handlers.calls"
_TIMERS: Final = "cluster.features.handlers.timers"
_SERVER: Final = "cluster.features.handlers.call_requests"


@Request(
    "hook.call",
    MUTATION,
    f"{_CALLS}:call",
    "topics.call topic",
    GROWS,
    since=14,
    vetoed="publish",
    in_series=True,
)
def hook_call(
    topic: str | None,
    key: str | None,
    payload: bytes,
    content_type: str | None,
    headers: Headers | None,
    handler: str,
    timeout_ms: Count,
) -> t.CallOutcome:
    """Call a hook. The topic may be null if its handler has only one. If the result has no status
    yet, continue with `call.wait`."""


@Request("call.wait", AWAITED, f"{_SERVER}:CallWaiters.start", "")
def call_wait(id: Count, timeout_ms: Count | None = None) -> t.CallOutcome:
    """Wait up to 10 seconds for the outcome of the caller's own call, which is kept for 15."""


@Request("call.finish", INTERNAL, f"{_CALLS}:finish", "", GROWS, since=14)
def call_finish(id: Count, status: str, payload: bytes, content_type: str | None) -> None:
    """Among a hook's effects: store the outcome of a call, or discard them if it has ended."""


@Request("call.expire", INTERNAL, f"{_CALLS}:expire", "", BOUNDED, since=14)
def call_expire(steady_ms: Count) -> int:
    """End the calls whose timeout has passed, delete old outcomes, and return their number."""


@Request(
    "timer.set",
    INTERNAL,
    f"{_TIMERS}:set_timer",
    "",
    GROWS,
    since=14,
    revocable=True,
    vetoed="publish",
)
def timer_set(
    topic: str,
    key: str | None,
    payload: bytes,
    content_type: str | None,
    headers: Headers | None,
    options: dict[str, Any] | None,
    delay_ms: Count,
    name: str,
) -> None:
    """Among a hook's effects: set or replace a timer of its handler."""


@Request("timer.cancel", INTERNAL, f"{_TIMERS}:cancel", "", BOUNDED, since=14)
def timer_cancel(key: str | None, name: str) -> None:
    """Among a hook's effects: cancel a timer of its handler."""


@Request("timer.finish", INTERNAL, f"{_TIMERS}:finish", "", BOUNDED, since=14)
def timer_finish(revision: Count) -> None:
    """Among a hook's effects: delete a timer that has fired, or discard them if it is gone."""


@Request("timer.purge", INTERNAL, f"{_TIMERS}:purge", "", BOUNDED, since=14)
def timer_purge(elapsed_ms: Count) -> None:
    """Delete some timers of a handler that was forgotten."""


@Request("timers.list", SEARCH, "cluster.features.stuck.timer_states:list_timers", "timers()")
def timers_list(
    handler: str, key: str | None = None, after: AfterId | None = None, limit: Limit | None = None
) -> t.TimerPage:
    """List the timers of a handler, or those of one key."""
