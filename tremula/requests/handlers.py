"""Requests for handlers."""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tremula.requests.row import ACTION, BOUNDED, GROWS, INTERNAL, MUTATION, QUERY, Request

if TYPE_CHECKING:
    from tremula.requests.types import handlers as t
    from tremula.requests.types.base import AfterName, Changed, Count, Done, Limit, Search, Start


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
)
def hook_disable(handler: str, reason: str | None = None) -> Changed:
    """Disable a handler on all nodes. Its events wait."""


@Request(
    "hook.forget",
    MUTATION,
    "hooks.replicated.switches:forget",
    "handlers",
    BOUNDED,
    also="handler contents",
)
def hook_forget(handler: str) -> Done:
    """Delete the groups and dead letters of a handler that no node defines."""


@Request(
    "hook.failing", INTERNAL, "hooks.webhooks.failure_state:apply_report", "", BOUNDED, since=9
)
def hook_failing(handler: str, limit_ms: Count | None = None, error: str | None = None) -> bool:
    """Record whether a handler is failing. Return whether this disabled it."""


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
    "hooks.info", QUERY, "cluster.features.handlers.requests:info", "observe", redact="handler"
)
def hooks_info(handler: str) -> t.HandlerDetails:
    """Describe a handler."""


@Request("hooks.metrics", QUERY, "cluster.features.handlers.requests:metrics", "observe")
def hooks_metrics(handler: str | None = None) -> list[t.HandlerMetrics]:
    """Return the counters of one handler, or of all."""


@Request("hooks.settings", QUERY, "cluster.features.handlers.requests:settings", "observe")
def hooks_settings() -> t.ActiveSettings:
    """Return the hook settings."""


@Request("hooks.events", QUERY, "cluster.features.handlers.requests:events", "observe")
def hooks_events() -> t.Catalogue:
    """Return the catalogue of system events."""


@Request("hooks.history", QUERY, "cluster.features.handlers.requests:history", "explain()")
def hooks_history(handler: str, limit: Limit | None = None) -> t.NodeHistory:
    """Return the recent attempts of a handler on this node."""


@Request("hooks.explain", QUERY, "cluster.features.handlers.requests:explain", "explain()")
def hooks_explain(question: t.ExplainQuery) -> t.Explanation:
    """Explain how handlers process an event. Of several nodes' rows, use the most detailed."""


@Request(
    "hooks.wait", QUERY, "cluster.features.handlers.requests:wait", "observe", redact="outcome"
)
def hooks_wait(handler: str, revision: Count, timeout_ms: Count | None = None) -> t.HandlerOutcome:
    """Wait up to 10 seconds for a handler to finish an event. With the scope `node`, it waits for
    every node. Repeat the request while the state is `pending`."""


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
