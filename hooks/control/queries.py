"""The implementation of `cluster hook list | info | metrics | trigger | history`.

Any node can respond. Cluster-wide data (registrations, members, floors, completed events, dead
letters) comes from the replicated state. Data that only this node has (its code and its attempts)
is marked as local. Results are plain values.

Each query looks up a `KnownHandler`, which combines the handler's registration, this node's own
definition and the handler's consumer groups. `_row` turns that into a line of `cluster hook list`.
`handler_info` extends the line, and `handler_metrics` selects its counters.

A *lane* is a handler as it runs on this node. An *on-demand* webhook has one only while it has
events, and all other handlers are *resident*. A group member is named `NODE/BOOT_ID`.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from hooks.configuration.definition import HandlerType, handler_of
from hooks.configuration.python_settings import PythonSettings
from hooks.control import key_progress, long_waits
from hooks.control.counts import Counts, job_queue_of, stored_counts
from hooks.control.known_handlers import KnownHandler, KnownHandlers, find_handler, unknown_handler
from hooks.execution.service import HookService
from hooks.replicated import hazards, pauses, registrations, settings
from hooks.replicated.long_waits import waiting_groups
from hooks.replicated.trigger import PAYLOAD_BYTES_MAX
from hooks.webhooks import state as webhook_state
from hooks.webhooks.failure_state import count_failing
from pubsub import group_reads, history
from pubsub.consumer_groups import sleeping
from pubsub.group_state import event_jobs
from tremula.events.topics import is_reserved
from tremula.limits.events import DEAD_LETTERS_MAX
from tremula.runtime.api.delivery import JSON_TYPE, TRIGGER_TOPIC, payload_bytes
from tremula.runtime.loading.plans import FunctionPlan
from tremula.values.rejection import Rejection

DEAD_LETTERS_LISTED_MAX: Final = 100
FAILED_WEBHOOKS_LISTED_MAX: Final = 100
Counted = Mapping[str, Counts]
"""The counts of the handlers that may have a lag. The caller gets them in a thread."""


def handler_names(
    service: HookService,
    after: str = "",
    limit: int | None = None,
    search: str = "",
    *,
    omit_quiet: bool = False,
    only: Iterable[str] | None = None,
) -> list[str]:
    """Return a page of the handlers that this node defines or that any node has registered.

    `omit_quiet` omits the on-demand webhooks, except the first few with dead letters or long waits.
    """
    connection, names = service.port.connection, KnownHandlers(service).resident()
    if only is not None:
        names = set(only)
    elif omit_quiet:
        failed = sleeping.with_dead_letters(connection)[:FAILED_WEBHOOKS_LISTED_MAX]
        failed += waiting_groups(connection, FAILED_WEBHOOKS_LISTED_MAX)
        names.update(filter(None, map(handler_of, failed)))
    else:
        names.update(webhook_state.ids(connection, limit or -1, after, search))
    return sorted(name for name in names if name > after and search.lower() in name.lower())[:limit]


def list_handlers(
    service: HookService, counted: Counted, names: Iterable[str] | None = None
) -> Iterator[dict[str, Any]]:
    """Yield one row for each of the named handlers, by default for all."""
    handlers = KnownHandlers(service, with_code=False)
    chosen = handlers.each(handlers if names is None else names)
    return (_row(service, handler, counted) for handler in chosen)


def handler_info(service: HookService, name: str, counted: Counted) -> dict[str, Any] | Rejection:
    """Return a handler's policy, nodes, partition positions and dead letters."""
    handler = find_handler(service, name)
    if isinstance(handler, Rejection):
        return handler
    partitions: list[dict[str, Any]] = []
    members: dict[str, None] = {}
    dead_letters: list[dict[str, Any]] = []
    for group in handler.groups_in_use:
        described = group_reads.describe(service.port.connection, group)
        if described is None:
            continue
        extra = {"group": group} if len(handler.groups) > 1 else {}
        if handler.definition.gets_events:
            partitions += [{**extra, **partition} for partition in described["partitions"]]
        members |= dict.fromkeys(member["member"] for member in described["members"])
        found = group_reads.dead_letters(
            service.port.connection, group, limit=DEAD_LETTERS_LISTED_MAX
        )
        dead_letters += [{**extra, **dead_letter} for dead_letter in found]
    if (queue := job_queue_of(service.port.connection, name)) is not None:
        limit = DEAD_LETTERS_LISTED_MAX
        dead_letters += event_jobs.dead_letters(service.port.connection, name, queue, limit)
    registration = handler.registration
    reports = [] if registration is None else registration.nodes.items()
    return {
        **_row(service, handler, counted),
        "definition": handler.definition.as_dict(),
        "local": None if handler.local is None else handler.local.as_dict(),
        "nodes": [
            {"node": node, "same_policy": report.same, "problem": report.problem}
            for node, report in reports
        ],
        "groups": handler.groups_in_use,
        **key_progress.details(service, handler),
        "partitions": partitions,
        "member_names": sorted(members),
        "dead_letters": dead_letters[:DEAD_LETTERS_LISTED_MAX],
        "letters": dead_letters[:DEAD_LETTERS_LISTED_MAX],
        "node_metrics": _node_metrics(service, handler),
        **_execution(service, handler),
        **_functions(handler),
    }


def _functions(handler: KnownHandler) -> dict[str, Any]:
    functions = handler.definition.functions
    if functions is None:
        return {}
    pairs = functions.by_name.items()
    return {"functions": [{"function": name, "pattern": pattern} for pattern, name in pairs]}


def _execution(service: HookService, handler: KnownHandler) -> Mapping[str, str | None]:
    """Return where and on which loop a Python function runs, and why."""
    if handler.worker_hook is not None and handler.registration is not None:
        loop, reason = handler.registration.policy.get("runs_on", (None, "not reported"))
        return FunctionPlan(
            handler.name, None, "worker", "a worker deployed it", loop, reason
        ).as_dict()
    code = handler.definition.settings
    runner = service.runners.get(handler.definition.type)
    plan = runner.plan_of(code.handler_id) if runner and isinstance(code, PythonSettings) else None
    return {} if plan is None else plan.as_dict()


def handler_metrics(
    service: HookService, name: str | None, counted: Counted, only: Iterable[str] | None = None
) -> Iterator[dict[str, Any]] | Rejection:
    """Return the cluster-wide and local counters of one handler, or of all."""
    handlers = KnownHandlers(service, with_code=False)
    if name is not None and name not in handlers:
        return unknown_handler(name, handlers)
    every = handlers if only is None else only
    chosen = handlers.each(every if name is None else [name])
    return (_metrics_row(service, each, counted) for each in chosen)


def _metrics_row(service: HookService, handler: KnownHandler, counted: Counted) -> dict[str, Any]:
    row = _row(service, handler, counted)
    counters = (
        "handler", "queue", "completed", "dead_letters", "dead_letters_held", "lag", "members",
    )  # fmt: skip
    cluster = {counter: row[counter] for counter in counters}
    return {**cluster, "node": service.port.node, "local": _node_metrics(service, handler)}


def handler_history(
    service: HookService, name: str, limit: int | None = None
) -> dict[str, Any] | Rejection:
    """Return this node's most recent attempts for a handler, newest first."""
    handler = find_handler(service, name)
    if isinstance(handler, Rejection):
        return handler
    results_max = service.limits.answers_shown_max if limit is None else limit
    found = [past.as_dict() for past in service.history.of(name)[:results_max]]
    activity = service.history.activity_of(name, service.port.wall_ms())
    return {"handler": name, "node": service.port.node, "attempts": found, "activity": activity}


def cluster_settings(service: HookService) -> dict[str, Any]:
    """Return the cluster's hook settings, the nodes that differ from them, and load errors."""
    connection = service.port.connection
    job_hazards = hazards.of_queues(connection, service.port.wall_ms())
    return {
        **settings.load(connection),
        **({"job_hazards": job_hazards} if job_hazards else {}),
        "differing": [item._asdict() for item in settings.differing(connection)],
        "load_problems": [item._asdict() for item in registrations.load_problems(connection)],
        "webhooks_on_demand": sleeping.count(connection),
        "webhooks_with_dead_letters": len(sleeping.with_dead_letters(connection)),
        "webhooks_failing": count_failing(connection),
    }


async def trigger(
    service: HookService,
    topic: str,
    payload: object = None,
    key: str | None = None,
    content_type: str | None = None,
    *,
    actor: str | None = None,
) -> dict[str, Any] | Rejection:
    """Run the handlers that match `topic` on a synthetic event, once per cluster.

    `payload` is text, bytes, or data to encode as JSON, as when publishing. For a system topic it
    is always JSON. Raises Unavailable, like any submit.
    """
    if topic == TRIGGER_TOPIC:
        return Rejection("malformed", "topic: a triggered event has the topic that it imitates")
    if isinstance(payload, str | bytes) and len(payload) > PAYLOAD_BYTES_MAX:  # before parsing it
        return Rejection("malformed", f"payload: expected at most {PAYLOAD_BYTES_MAX} bytes")
    try:
        encoded = payload_bytes(topic, payload)
    except (TypeError, ValueError) as error:
        return Rejection("malformed", f"payload: not JSON: {error}")
    if is_reserved(topic) or not isinstance(payload, str | bytes | None):
        if content_type not in (None, JSON_TYPE):
            return Rejection("malformed", f"content type: this payload is {JSON_TYPE}")
        content_type = JSON_TYPE
    arguments = [topic, key, encoded, content_type]
    result = await service.port.submit("hook.trigger", arguments, actor=actor)
    if isinstance(result, Rejection):
        return result
    revision, handlers = result
    return {"revision": revision, "topic": topic, "handlers": list(handlers)}


def _row(service: HookService, handler: KnownHandler, counted: Counted) -> dict[str, Any]:
    definition, registration = handler.definition, handler.registration
    is_elsewhere = handler.is_on_demand and service.lane_of(handler.name) is None
    describe = partial(group_reads.describe, service.port.connection, slowest_only=is_elsewhere)
    described = list(filter(None, map(describe, handler.groups_in_use)))
    partitions = [partition for group in described for partition in group["partitions"]]
    members = [each["member"] for group in described for each in group["members"]]
    nodes = {member.rpartition("/")[0] for member in members}
    local_members = {each.member for each in (service, *service.worker_services)}
    connection = service.port.connection
    counts = counted.get(handler.name) or stored_counts(connection, handler.groups_in_use)
    job_queue = job_queue_of(connection, handler.name) if definition.queue else None
    seen = hazards.listing(connection, handler.name, service.port.wall_ms())
    waits = long_waits.listing(service, handler.name, handler.groups_in_use) if members else []
    is_webhook = definition.type is HandlerType.WEBHOOK
    pause = pauses.describe(
        connection, handler.groups_in_use if members else (), is_webhook=is_webhook
    )
    of_workers: dict[str, Any] = {}
    if (hook := handler.worker_hook) is not None:
        of_workers = {"owner": hook.owner, "workers": members, "key_prefixes": [*hook.key_prefixes]}
    return {
        "handler": handler.name,
        "pattern": definition.input_description,
        # The lag and counts below are this queue's.
        "queue": None if definition.gets_events else definition.queue,
        "type": definition.type.value,
        "scope": definition.scope.value,
        "version": definition.version,
        "filter": definition.filter,
        "state": _state(handler, described, history.is_paused(service.port.connection)),
        "defined_here": handler.local is not None,
        "enabled": handler.is_enabled,
        "disabled_reason": None if registration is None else registration.disabled_reason,
        "registered": registration is not None,
        "removed": handler.is_removed,
        **({"renamed_to": handler.renamed_to} if handler.renamed_to else {}),
        **key_progress.warning_fields(connection, handler),
        "on_demand": handler.is_on_demand,
        "members": len(members),
        "nodes": sorted(nodes),
        "node_names": sorted(nodes),
        "partitions_here": sum(each["owner"] in local_members for each in partitions),
        "lag": counts.lag,
        **({"stalled_ms": counts.stalled_ms} if counts.stalled_ms else {}),
        **({"stuck_timers": counts.stuck_timers} if counts.stuck_timers else {}),
        "completed": counts.completed,
        "dead_letters": counts.dead_letters_ever,
        "dead_letters_ever": counts.dead_letters_ever,
        "dead_letters_held": counts.dead_letters_held,
        "problem": "; ".join(_problems(service, handler, described)) or None,
        **({"hazards": seen} if seen else {}),
        **({"long_waits": waits} if waits else {}),
        **pause,
        **of_workers,
        **({"job_queue": job_queue} if job_queue else {}),
    }


def _state(handler: KnownHandler, described: list[dict[str, Any]], are_all_paused: bool) -> str:
    """Return the handler's state: one word, or two if it is both disabled and paused."""
    if handler.is_removed:
        return "removed"
    paused = are_all_paused or (bool(described) and all(group["paused"] for group in described))
    if not handler.is_enabled:
        return "disabled, paused" if paused else "disabled"
    return "paused" if paused else "enabled"


def _problems(
    service: HookService, handler: KnownHandler, described: list[dict[str, Any]]
) -> list[str]:
    """Return the handler's problems that are known to the cluster or to this node."""
    found: dict[str, None] = {}
    if handler.registration is not None:
        # report a problem that several nodes share only once
        nodes_by_problem: dict[str, list[str]] = {}
        for node, report in handler.registration.nodes.items():
            if report.problem is not None:
                nodes_by_problem.setdefault(report.problem, []).append(node)
            elif not report.same:
                found[f"{node} has another definition"] = None
        found |= {
            f"{', '.join(nodes)}: {problem}": None for problem, nodes in nodes_by_problem.items()
        }
    lane = service.lane_of(handler.name)
    problem = service.problems.get(handler.name) or (lane.problem if lane else None)
    if problem is not None and not any(problem in text for text in found):
        found[problem] = None
    if lane is not None and lane.delay is not None:
        found[f"{service.port.node}: {lane.delay}"] = None
    found |= dict.fromkeys(key_progress.problems(service.port, handler))
    for group in described if handler.definition.gets_events else ():
        if group["dead_held"] + handler.definition.batch_max > DEAD_LETTERS_MAX:
            limit = f"stopped at the limit of {DEAD_LETTERS_MAX:,} dead letters"
            found[f"{limit}: redrive or purge them with `cluster dlq`"] = None
    local = handler.local
    if handler.registration is None and local is not None and described:
        pattern = described[0]["pattern"]
        if pattern != local.pattern.text:
            found[f'another node has registered it with pattern "{pattern}"'] = None
    return list(found)


def _node_metrics(service: HookService, handler: KnownHandler) -> dict[str, Any] | None:
    name = handler.name
    may_run_here = handler.worker_hook or (handler.is_on_demand and handler.local)
    if service.lane_of(name) is None and not may_run_here:
        return None
    return {**service.history.peek_metrics(name).snapshot(), "in_flight": service.running_of(name)}
