"""The route table of the HTTP API. Validation, OpenAPI and the reference derive from it.

A row names either a request of the request table, whose arguments and result it then inherits, or a
function with types from `cluster/gateway/schemas/`.
"""

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, get_args, get_origin

from starlette.responses import Response

from cluster.core.api.validation import fields_of
from cluster.gateway import schemas as t
from cluster.gateway import webhooks
from cluster.gateway.requests.arguments import json_fields
from cluster.gateway.requests.route_call import RouteCall
from cluster.gateway.routes import (
    definitions,
    events,
    hook_calls,
    jobs,
    keys,
    leases,
    locks,
    members,
    nodes,
    replies,
    streams,
    workers,
    workflows,
)
from cluster.gateway.schemas import parameters as p
from cluster.gateway.schemas.jobs import (
    JobCancellation,
    JobRetry,
    JobsCancelled,
    JobsRetried,
    JobSubmission,
    JobTicket,
    JobTicketRequest,
    QueueDefinition,
    RunStart,
)
from tremula.limits.keys import USAGE_TIMEOUT_MS
from tremula.requests import REQUESTS, Argument, Kind, Request
from tremula.requests.types.jobs import Queue

STREAM: Final = "stream"
PLACEHOLDER: Final = re.compile(r"{(\w+)(:path)?}")


@dataclass(frozen=True)
class Route:
    """One method of one path below /api/v1."""

    method: str
    path: str
    handler: (
        Callable[[RouteCall], Awaitable[Response]] | str
    )  # a function, or the name of a request
    example: str  # arguments for `curl`; a word in capitals is a value from an earlier response
    description: str = ""  # the summary, if the description of the request does not fit
    request_name: str = ""  # the request that the function sends
    parameters: Any = None  # the function's query, and path parameters that the request lacks
    headers: str = ""  # the request headers that it honours, besides Idempotency-Key
    body: Any = None  # the function's JSON body, or `bytes`
    result: str = ""  # the field that holds the request's result, if that is a scalar
    # the response if it is not the request's result: a type, `bytes` or STREAM
    response_type: Any = None
    success_statuses: str = "200"  # the statuses of success
    errors: str = ""  # error statuses besides those of every route
    timeout_ms: int | None = None  # of a request that takes longer than the client's default
    is_atomic: bool = True  # false: the function commits several mutations

    @property
    def request(self) -> Request:
        """The request that it sends."""
        return REQUESTS[self.handler if isinstance(self.handler, str) else self.request_name]

    @property
    def summary(self) -> str:
        """What the route does."""
        return self.description or self.request.description

    @property
    def permission(self) -> str:
        """The permission that the caller needs."""
        return self.request.permission

    @cached_property
    def takes_key(self) -> bool:
        """Whether it honours Idempotency-Key, which requires that one operation does the work.

        Every other route that changes state refuses the header.
        """
        return self.request.kind is Kind.MUTATION and self.is_atomic

    @property
    def header_names(self) -> list[str]:
        """The request headers that it honours."""
        return self.headers.split() + (["Idempotency-Key"] if self.takes_key else [])

    @property
    def path_parameters(self) -> list[Argument]:
        """The parameters in the path."""
        known = {each.name: each for each in (*self.request.arguments, *_fields(self.parameters))}
        return [known[name] for name, _ in PLACEHOLDER.findall(self.path)]

    @property
    def query_parameters(self) -> list[Argument]:
        """The parameters in the query."""
        return self._inputs(self.parameters, inherits=self.method == "GET")

    @property
    def body_fields(self) -> list[Argument]:
        """The fields of the JSON body."""
        return self._inputs(self.body, inherits=self.method != "GET")

    @cached_property
    def row_type(self) -> Any:
        """The NamedTuple of a result, or of its items. HTTP returns such arrays as objects."""
        result = self.response_type or self.request.result
        item = get_args(result)[0] if get_origin(result) is list else result
        return item if hasattr(item, "_fields") else None

    def _inputs(self, declared: Any, *, inherits: bool) -> list[Argument]:
        fields = _fields(declared)
        if inherits and isinstance(self.handler, str):
            fields = tuple(json_fields(self.handler).values())
        in_path = {each.name for each in self.path_parameters}
        return [each for each in fields if each.name not in in_path]


def _fields(declared: Any) -> tuple[Argument, ...]:
    return () if declared in (None, bytes) else fields_of(declared)


# fmt: off
ROUTES: Final = (
    Route("GET", "/kv", keys.read, '"$api/kv?prefix=gre&limit=100"',
          description="List the keys with a prefix, or read the value of `key`.",
          request_name="range",
          parameters=p.KeysQuery, headers="If-Match If-None-Match", response_type=t.Keys,
          errors="304 404 412"),
    Route("GET", "/kv/{key:path}", keys.read, "$api/kv/greeting",
          description="Read a value, or with `Accept: application/json` the key with its "
          "revisions. The ETag is the revision.", request_name="get", parameters=p.ReadQuery,
          headers="If-Match If-None-Match", response_type=t.Key, errors="304 404 412"),
    Route("PUT", "/kv/{key:path}", keys.write, "-X PUT --data-binary hello $api/kv/greeting",
          description="Write a key. `If-Match` and `If-None-Match` make the write conditional.",
          request_name="put", parameters=p.TtlQuery, headers="If-Match If-None-Match", body=bytes,
          response_type=t.Written, errors="404 412"),
    Route("DELETE", "/kv/{key:path}", keys.delete, "-X DELETE $api/kv/greeting",
          description="Delete a key.", request_name="delete", headers="If-Match If-None-Match",
          response_type=t.Deleted,
          errors="412"),
    Route("PUT", "/kv", keys.write, '-X PUT --data-binary hello "$api/kv?key=a//b"',
          description="Write the key named in the query, for proxies that normalize paths.",
          request_name="put",
          parameters=p.KeyTtlQuery, headers="If-Match If-None-Match", body=bytes,
          response_type=t.Written, errors="404 412"),
    Route("DELETE", "/kv", keys.delete, '-X DELETE "$api/kv?key=a//b"',
          description="Delete the key named in the query.", request_name="delete",
          parameters=p.KeyQuery,
          headers="If-Match If-None-Match", response_type=t.Deleted, errors="412"),
    Route("POST", "/increment", keys.increment,
          '-d \'{"key": "visits", "amount": 2}\' $api/increment',
          description="Add to the integer in a key. A missing key counts as 0.",
          request_name="increment", body=t.Increment, response_type=t.Incremented, errors="409"),
    Route("POST", "/txn", keys.transact,
          '-d \'{"if": [{"key": "stock", "revision": 0}], "then": [{"put": {"key": "stock", '
          '"value": "9"}}]}\' $api/txn',
          description="Apply `then` if all conditions hold, and otherwise `else`.",
          request_name="txn",
          body=t.Transaction, response_type=t.Transacted, errors="404 409 412"),
    Route("GET", "/leases", leases.page, "$api/leases", request_name="lease.list",
          parameters=p.LeasesQuery, response_type=t.Leases),
    Route("POST", "/leases", leases.grant, '-d \'{"ttl": "10s"}\' $api/leases',
          request_name="lease.grant", body=t.LeaseGrant, response_type=t.LeaseGranted,
          success_statuses="201", errors="409"),
    Route("POST", "/leases/renew", leases.renew_many,
          '-d \'{"ids": ["LEASE"]}\' $api/leases/renew', request_name="lease.renew",
          body=t.LeaseIds, response_type=t.LeasesRenewed),
    Route("GET", "/leases/{id}", leases.read, "$api/leases/LEASE",
          description="Read a lease with its keys.", request_name="lease.get",
          parameters=p.LeasePath, response_type=t.LeaseWithKeys, errors="404"),
    Route("POST", "/leases/{id}/renew", leases.renew, "-X POST $api/leases/LEASE/renew",
          description="Restart the TTL of a lease.", request_name="lease.renew",
          parameters=p.LeasePath, response_type=t.LeaseRenewed, errors="404"),
    Route("DELETE", "/leases/{id}", leases.revoke, "-X DELETE $api/leases/LEASE",
          request_name="lease.revoke", parameters=p.LeasePath, result="deleted", errors="404"),
    Route("GET", "/locks", "lock.list", "$api/locks"),
    Route("GET", "/locks/{name:path}", locks.read, "$api/locks/reports", request_name="lock.get",
          parameters=p.LockQuery, response_type=t.Contenders),
    Route("POST", "/locks/{name:path}", locks.acquire,
          '-d \'{"ttl": "1s", "limit": 3, "wait": 30}\' $api/locks/reports',
          description="Acquire a lock with a new lease, which the holder must renew.",
          request_name="lock.acquire", parameters=p.LockPath, body=t.LockRequest,
          response_type=t.LockHolder, errors="409", is_atomic=False),
    Route("DELETE", "/locks/{name:path}", locks.release,
          '-X DELETE "$api/locks/reports?lease=LEASE"',
          description="Release a lock, and revoke its lease unless that has other keys.",
          request_name="lock.release", parameters=p.LockHolderQuery, response_type=t.Released),
    Route("POST", "/contenders", "lock.acquire",
          '-d \'{"key": "builds/LEASE", "value": ""}\' $api/contenders', errors="404 409 412"),
    Route("GET", "/contenders", locks.watch,
          '"$api/contenders?key=builds/LEASE&token=1&state=waiting"',
          description="Wait for a contender's state to change. Null means that it has not.",
          request_name="lock.wait", parameters=p.ContenderQuery, result="state"),
    Route("GET", "/topics", events.topics, "$api/topics",
          description="List the topics that clients have published to.", request_name="topics.list",
          parameters=p.PageQuery, response_type=t.Topics),
    Route("POST", "/topics/{topic}", events.publish,
          '-H \'Idempotency-Key: o7\' -H \'Content-Type: application/json\' -d \'{"id": 7}\' '
          "$api/topics/orders.created",
          description="Publish the body.", request_name="publish", parameters=p.PublishQuery,
          body=bytes, response_type=t.Published,
          success_statuses="201 202", errors="409 412"),
    Route("POST", "/events", "publish",
          '-d \'{"topic": "news", "payload": "hi", "headers": {"lang": "en"}}\' $api/events',
          result="revision", errors="409 412"),
    Route("POST", "/delayed", "publish_later",
          '-d \'{"topic": "news", "payload": "hi", "delay_ms": 3600000}\' $api/delayed',
          result="id", errors="409"),
    Route("GET", "/events", events.page, '"$api/events?after=0&pattern=orders.*&wait=30"',
          description="Read the events after a revision, waiting up to `wait` seconds for the "
          "first.", request_name="events.read", parameters=p.EventsQuery, response_type=t.EventPage,
          errors="410"),
    Route("GET", "/events/stream", streams.stream,
          '-N --max-time 1 "$api/events/stream?pattern=orders.*"',
          description="Stream events as server-sent events, or as JSON lines with `Accept: "
          "application/x-ndjson`.", request_name="subscribe", parameters=p.StreamQuery,
          headers="Last-Event-ID", response_type=STREAM, errors="410"),
    Route("GET", "/events/search", events.search,
          '"$api/events/search?pattern=orders.*&descending=true"',
          description="Search for events by their fields.", request_name="events.query",
          parameters=p.SearchQuery,
          response_type=t.Found),
    Route("GET", "/events/{revision}", events.get_event, "$api/events/REVISION",
          description="Read one event.",
          request_name="events.get", parameters=p.ReadQuery, response_type=t.Event, errors="404"),
    Route("GET", "/events/{revision}/handlers", nodes.explain, "$api/events/REVISION/handlers",
          description="Explain how each handler processes an event.", request_name="hooks.explain",
          parameters=p.RevisionPath, response_type=t.EventStages, errors="404 410"),
    Route("GET", "/traces/{correlation_id}", events.trace, "$api/traces/REVISION",
          description="List the events with a correlation id.", request_name="events.trace",
          parameters=p.TraceQuery, response_type=t.Trace),
    Route("POST", "/requests/{topic}", replies.send_request, "-d apples $api/requests/prices.get",
          description="Publish the body and wait for the first reply. After 202, poll with `GET`.",
          request_name="emit", parameters=p.RequestQuery, body=bytes,
          response_type=t.Replied, success_statuses="200 202", errors="409"),
    Route("GET", "/requests/{id}", replies.fetch, "$api/requests/REQUEST",
          description="Wait for the reply to your own request. It is kept for 15 seconds after the "
          "first read, and is null if the request expired.", request_name="reply.wait",
          parameters=p.WaitQuery, response_type=t.Replied, success_statuses="200 202"),
    Route("POST", "/requests/{id}/reply", replies.respond, "-d 1.20 $api/requests/REQUEST/reply",
          description="Reply to a request. Only the first reply is accepted.",
          request_name="respond", body=bytes,
          result="accepted"),
    Route("POST", "/erasures", "erasure.start", '-d \'{"key": "old-password"}\' $api/erasures',
          result="id", errors="404 409"),
    Route("GET", "/erasures", "erasure.list", "$api/erasures"),
    Route("GET", "/erasures/{id}", "erasure.get", "$api/erasures/ERASURE", errors="404"),
    Route("GET", "/replays", "replay.list", "$api/replays"),
    Route("DELETE", "/replays/{id}", "replay.cancel", "-X DELETE $api/replays/REPLAY",
          description="Cancel a replay. Events already replayed stay delivered.", result="changed",
          errors="404"),
    Route("GET", "/groups", "group.list", "$api/groups"),
    Route("GET", "/groups/{group}", "group.describe", "$api/groups/billing", errors="404"),
    Route("PUT", "/groups/{group}", definitions.define_group,
          '-X PUT -d \'{"pattern": "orders.>", "mode": "competing", "start": "earliest"}\' '
          "$api/groups/billing", description="Create or redefine a consumer group.",
          request_name="group.define",
          body=t.GroupDefinition, result="floor", errors="409 410"),
    Route("DELETE", "/groups/{group}", "group.remove", "-X DELETE $api/groups/billing",
          result="removed", errors="404 409"),
    Route("POST", "/groups/{group}/pause", "group.pause", "-X POST $api/groups/billing/pause",
          result="changed", errors="404"),
    Route("POST", "/groups/{group}/resume", "group.resume", "-X POST $api/groups/billing/resume",
          result="changed", errors="404 409"),
    Route("POST", "/groups/{group}/seek", "group.seek",
          '-d \'{"start": "earliest"}\' $api/groups/billing/seek', result="floor",
          errors="404 409 410"),
    Route("POST", "/groups/{group}/replays", "replay.start",
          '-d \'{"from_revision": LETTER, "options": {"rate_per_s": 100}}\' '
          "$api/groups/billing/replays", result="id", errors="404 409"),
    Route("POST", "/groups/{group}/join", "group.join",
          '-d \'{"member": "w1", "ttl_ms": 600000}\' $api/groups/billing/join',
          result="deadline_elapsed_ms", errors="404 409"),
    Route("POST", "/consumers/{member}/renew", "group.keepalive", "-X POST $api/consumers/w1/renew",
          result="deadline_elapsed_ms", errors="404"),
    Route("DELETE", "/consumers/{member}", "group.leave", "-X DELETE $api/consumers/w1",
          result="left"),
    Route("POST", "/groups/{group}/fetch", workers.fetch,
          '-d \'{"member": "w1", "wait": 30}\' $api/groups/billing/fetch',
          description="Lease events to a member, which joins with its first fetch.",
          request_name="group.fetch",
          body=t.Fetch, response_type=t.Fetched, errors="404 409"),
    Route("POST", "/groups/{group}/settle", workers.settle,
          '-d \'{"member": "w1", "answers": [{"receipt": "RECEIPT", "verdict": "ack"}]}\' '
          "$api/groups/billing/settle", description="Acknowledge fetched events.",
          request_name="group.settle",
          body=t.Settle, response_type=t.Settled, errors="404 409"),
    Route("GET", "/groups/{group}/letters", "dlq.list", "$api/groups/billing/letters",
          errors="404"),
    Route("GET", "/groups/{group}/letters/{revision}", events.dead_letter,
          "$api/groups/billing/letters/LETTER",
          description="Describe a dead letter with its event.",
          request_name="dlq.show", response_type=t.DeadLetterDetails, parameters=p.ReadQuery,
          errors="404"),
    Route("PUT", "/groups/{group}/letters/{revision}", "dlq.edit",
          '-X PUT -d \'{"payload": {"id": 8}}\' $api/groups/billing/letters/LETTER',
          result="changed", errors="404 409"),
    Route("POST", "/groups/{group}/redrive", definitions.redrive,
          '-d \'{"revisions": [LETTER]}\' $api/groups/billing/redrive',
          request_name="dlq.redrive", body=t.Redrive, response_type=list[t.RedriveResult],
          errors="404 409"),
    Route("POST", "/groups/{group}/discard", "group.discard",
          '-d \'{"revisions": [LETTER]}\' $api/groups/billing/discard', result="discarded",
          errors="404"),
    Route("GET", "/jobs", jobs.page, '"$api/jobs?text=ann&order=newest"',
          description="List the matching jobs of all queues that the caller may read.",
          request_name="job.list", parameters=p.AllJobsQuery, errors="404"),
    Route("GET", "/jobs/counts", jobs.counts, '"$api/jobs/counts?text=ann"',
          description="Count the matching jobs by queue and state.",
          request_name="job.count", parameters=p.JobCountsQuery, errors="404"),
    Route("GET", "/queues", "queue.list", "$api/queues"),
    Route("GET", "/queues/{queue}", "queue.show", "$api/queues/mail", errors="404"),
    Route("PUT", "/queues/{queue}", definitions.define_queue,
          '-X PUT -d \'{"rate": "100/1m"}\' $api/queues/mail',
          description="Create a queue, or change the given options.", request_name="queue.define",
          body=QueueDefinition, response_type=Queue | t.QueueName),
    Route("DELETE", "/queues/{queue}", "queue.remove", "-X DELETE $api/queues/mail", result="left",
          errors="404 409"),
    Route("GET", "/queues/{queue}/jobs", jobs.page, '"$api/queues/mail/jobs?state=dead"',
          description="List the matching jobs of a queue.",
          request_name="job.list", parameters=p.JobsQuery, errors="404"),
    Route("GET", "/queues/{queue}/job-ids", jobs.ids, '"$api/queues/mail/job-ids?state=dead"',
          request_name="job.find", parameters=p.JobIdsQuery, errors="404"),
    Route("GET", "/queues/{queue}/definitions", "queue.definitions",
          "$api/queues/mail/definitions", errors="404"),
    Route("POST", "/queues/{queue}/prune", "queue.prune",
          "-X POST $api/queues/mail/prune", result="deleted", errors="404"),
    Route("GET", "/queues/{queue}/history", "queue.history", "$api/queues/mail/history",
          errors="404"),
    Route("POST", "/queues/{queue}/jobs", definitions.submit,
          '-d \'{"name": "send", "payload": {"to": "ann"}, "tags": ["news"]}\' '
          "$api/queues/mail/jobs", description="Submit a job.", request_name="job.submit",
          body=JobSubmission,
          response_type=t.Submitted, success_statuses="200 201", errors="409"),
    Route("GET", "/queues/{queue}/jobs/{id}", "job.show", "$api/queues/mail/jobs/JOB",
          errors="404"),
    Route("GET", "/queues/{queue}/jobs/{id}/outcome", jobs.outcome,
          "$api/queues/mail/jobs/JOB/outcome",
          description="Wait for a job to finish. Null means that it has not.",
          request_name="job.wait", parameters=p.WaitQuery, result="outcome", errors="404"),
    Route("POST", "/queues/{queue}/jobs/{id}/follow", "job.follow",
          "-X POST $api/queues/mail/jobs/JOB/follow", errors="404"),
    Route("POST", "/queues/{queue}/jobs/{id}/ticket", jobs.ticket,
          '-d \'{"lifetime_ms": 60000}\' $api/queues/mail/jobs/JOB/ticket',
          description="Create a ticket with which a browser can follow this job, and nothing else.",
          request_name="job.follow", body=JobTicketRequest, response_type=JobTicket, errors="404",
          is_atomic=False),
    Route("POST", "/queues/{queue}/runs", workflows.start,
          '-d \'{"name": "welcome", "id": "ann", "input": {"to": "ann"}}\' $api/queues/mail/runs',
          description="Start a workflow run, and return the id of its job.",
          request_name="job.submit", body=RunStart, response_type=t.Submitted,
          success_statuses="200 201", errors="409"),
    Route("GET", "/queues/{queue}/runs/{run}", workflows.timeline, "$api/queues/mail/runs/JOB",
          request_name="workflow.show", parameters=p.AfterIdQuery, response_type=t.RunTimeline,
          errors="404"),
    Route("GET", "/queues/{queue}/runs/{run}/children/{number}", workflows.children,
          "$api/queues/mail/runs/JOB/children/1", request_name="workflow.children",
          parameters=p.AfterIdQuery, errors="404"),
    Route("POST", "/queues/{queue}/runs/{run}/signals", workflows.signal,
          '-d \'{"name": "approve", "value": true}\' $api/queues/mail/runs/JOB/signals',
          request_name="workflow.signal", body=t.Signal, response_type=t.Signalled,
          errors="404 409"),
    Route("POST", "/queues/{queue}/cancel", jobs.cancel,
          '-d \'{"ids": [JOB]}\' $api/queues/mail/cancel', request_name="job.cancel",
          body=JobCancellation, response_type=JobsCancelled, errors="404"),
    Route("POST", "/queues/{queue}/retry", jobs.retry,
          '-d \'{"ids": [JOB]}\' $api/queues/mail/retry', request_name="job.retry",
          body=JobRetry, response_type=JobsRetried, errors="404 409"),
    Route("POST", "/queues/{queue}/change", "job.change",
          '-d \'{"ids": [JOB], "options": {"priority": "high"}}\' $api/queues/mail/change',
          result="changed", errors="404"),
    Route("POST", "/queues/{queue}/move", "job.move",
          '-d \'{"ids": [JOB], "to": "urgent"}\' $api/queues/mail/move', result="moved",
          errors="404 409"),
    Route("POST", "/queues/{queue}/fetch", workers.fetch,
          '-d \'{"member": "w1", "wait": 30}\' $api/queues/mail/fetch',
          description="Lease jobs to a worker.", request_name="group.fetch",
          parameters=p.QueuePath, body=t.Fetch,
          response_type=t.Fetched, errors="404 409"),
    Route("POST", "/queues/{queue}/progress", workers.report_progress,
          '-d \'{"member": "w1", "receipt": "RECEIPT", "percent": 50}\' $api/queues/mail/progress',
          request_name="job.note", body=t.Progress, result="is_active", errors="404 409"),
    Route("POST", "/queues/{queue}/settle", workers.settle,
          '-d \'{"member": "w1", "answers": [{"receipt": "RECEIPT", "verdict": "ack", "result": '
          '"sent"}]}\' $api/queues/mail/settle',
          description="Complete, fail or extend fetched jobs.",
          request_name="group.settle", parameters=p.QueuePath, body=t.Settle,
          response_type=t.Settled,
          errors="404 409"),
    Route("GET", "/schedules", "schedule.list", "$api/schedules"),
    Route("GET", "/schedules/{name}", "schedule.show", "$api/schedules/nightly", errors="404"),
    Route("GET", "/schedules/{name}/next", "schedule.next", "$api/schedules/nightly/next",
          errors="404"),
    Route("PUT", "/schedules/{name}", "schedule.add",
          '-X PUT -d \'{"timing": {"when": "30 2 * * *", "zone": "Europe/Riga"}, "effects": '
          '[{"publish": {"topic": "reports.due", "payload": ""}}]}\' $api/schedules/nightly',
          result="is_new", errors="404 409"),
    Route("DELETE", "/schedules/{name}", "schedule.remove", "-X DELETE $api/schedules/nightly",
          result="removed", errors="404 409"),
    Route("POST", "/schedules/{name}/pause", "schedule.pause",
          "-X POST $api/schedules/nightly/pause", result="changed", errors="404"),
    Route("POST", "/schedules/{name}/resume", "schedule.resume",
          "-X POST $api/schedules/nightly/resume", result="changed", errors="404"),
    Route("POST", "/schedules/{name}/run", "schedule.run", "-X POST $api/schedules/nightly/run",
          result="times", errors="404 409"),
    Route("GET", "/map", "hooks.map", "$api/map", errors="404"),
    Route("GET", "/story", "hooks.story", '"$api/story?key=ann"'),
    Route("GET", "/handlers", "hooks.list", "$api/handlers"),
    Route("GET", "/handlers/{handler}", "hooks.info", "$api/handlers/charge_card", errors="404"),
    Route("GET", "/handlers/{handler}/history", nodes.history, "$api/handlers/charge_card/history",
          description="List the recent attempts of a handler on all nodes.",
          request_name="hooks.history",
          response_type=t.HandlerHistory, parameters=p.LimitQuery, errors="404"),
    Route("POST", "/handlers/{handler}/enable", "hook.enable",
          "-X POST $api/handlers/charge_card/enable", result="changed", errors="404 409 410"),
    Route("POST", "/handlers/{handler}/retry", "hook.retry",
          "-X POST $api/handlers/charge_card/retry", errors="404 409"),
    Route("POST", "/handlers/{handler}/call", hook_calls.call_hook,
          '-d 30 "$api/handlers/charge_card/call?key=ann&timeout_ms=20000"',
          description="Call a hook with the body, and return its result. A refusal is 409 with the "
          "code `declined`.", request_name="hook.call", parameters=hook_calls.CallQuery,
          body=bytes, response_type=hook_calls.Called, errors="404 409 422"),
    Route("GET", "/handlers/{handler}/timers", "timers.list", "$api/handlers/charge_card/timers",
          errors="404"),
    Route("POST", "/handlers/{handler}/disable", "hook.disable",
          '-d \'{"reason": "the bank is closed"}\' $api/handlers/charge_card/disable',
          result="changed", errors="404"),
    Route("GET", "/webhooks", "webhook.list", "$api/webhooks"),
    Route("POST", "/webhooks", "webhook.create",
          '-d \'{"definition": {"url": "http://127.0.0.1:5000/hook", "pattern": "orders.>"}, '
          '"options": {"name": "press"}}\' $api/webhooks', errors="404 409"),
    Route("GET", "/webhooks/{webhook}", "webhook.show", "$api/webhooks/ep_shop", errors="404"),
    Route("PUT", "/webhooks/{webhook}", "webhook.update",
          '-X PUT -d \'{"definition": {"timeout": "5s"}}\' $api/webhooks/ep_shop',
          errors="404 409"),
    Route("POST", "/webhooks/{webhook}/rotate", "webhook.rotate",
          "-X POST $api/webhooks/ep_shop/rotate", errors="404 409"),
    Route("POST", "/webhooks/{webhook}/test", "webhook.test", "-X POST $api/webhooks/ep_shop/test",
          errors="404 409"),
    Route("GET", "/webhooks/{webhook}/deliveries", "webhook.deliveries",
          "$api/webhooks/ep_shop/deliveries", errors="404"),
    Route("GET", "/webhooks/{webhook}/deliveries/{number}/answer", webhooks.receiver_response,
          "$api/webhooks/ep_shop/deliveries/DELIVERY/answer", request_name="webhook.answer",
          response_type=bytes,
          errors="404"),
    Route("GET", "/webhooks/{webhook}/deliveries/{number}/request", "webhook.request",
          "$api/webhooks/ep_shop/deliveries/DELIVERY/request", errors="404 409"),
    Route("POST", "/webhooks/{webhook}/resend", "webhook.resend",
          '-d \'{"revision": REVISION}\' $api/webhooks/ep_shop/resend', errors="404 409"),
    Route("POST", "/webhooks/{webhook}/recover", "webhook.recover",
          '-d \'{"since_ms": 0}\' $api/webhooks/ep_shop/recover', errors="404 409"),
    Route("POST", "/webhooks/{webhook}/enable", "webhook.enable",
          "-X POST $api/webhooks/ep_shop/enable", errors="404 409 410"),
    Route("POST", "/webhooks/{handler}/disable", "hook.disable",
          "-X POST $api/webhooks/ep_shop/disable",
          description="Disable a webhook. Its events wait.",
          result="changed", errors="404"),
    Route("DELETE", "/webhooks/{webhook}", "webhook.delete", "-X DELETE $api/webhooks/ep_press",
          result="deleted", errors="404"),
    Route("GET", "/vetoes", "veto.list", "$api/vetoes"),
    Route("POST", "/vetoes", "veto.set",
          '-d \'{"rule": {"name": "totals", "keys": "bills/", "require": "json.total > 0"}}\' '
          "$api/vetoes", result="changed", errors="409"),
    Route("POST", "/vetoes/{name}/disable", "veto.disable", "-X POST $api/vetoes/totals/disable",
          result="changed", errors="404"),
    Route("POST", "/vetoes/{name}/enable", "veto.enable", "-X POST $api/vetoes/totals/enable",
          result="changed", errors="404"),
    Route("DELETE", "/vetoes/{name}", "veto.remove", "-X DELETE $api/vetoes/totals",
          result="removed", errors="404"),
    Route("GET", "/tokens", "token.list", "$api/tokens"),
    Route("GET", "/tokens/{name}", "token.show", "$api/tokens/shop", errors="404"),
    Route("POST", "/tokens", "token.create",
          '-d \'{"name": "press", "roles": ["reader"]}\' $api/tokens', errors="404 409"),
    Route("PUT", "/tokens/{name}", "token.change",
          '-X PUT -d \'{"grants": ["keys.read:site/"]}\' $api/tokens/shop', result="changed",
          errors="404 409"),
    Route("DELETE", "/tokens/{name}", "token.revoke", "-X DELETE $api/tokens/press",
          result="revoked", errors="404 409"),
    Route("POST", "/tokens/{name}/rotate", "token.rotate", "-X POST $api/tokens/shop/rotate",
          errors="404 409"),
    Route("POST", "/tickets", "ticket.create", '-d \'{"pattern": "orders.>"}\' $api/tickets'),
    Route("GET", "/roles", "role.list", "$api/roles"),
    Route("PUT", "/roles/{name}", "role.set",
          '-X PUT -d \'{"grants": ["observe", "keys.read:orders/"]}\' $api/roles/support',
          result="is_new", errors="409"),
    Route("DELETE", "/roles/{name}", "role.remove", "-X DELETE $api/roles/support",
          result="removed", errors="404 409"),
    Route("GET", "/certificates/default-role", "certificate_role.show",
          "$api/certificates/default-role"),
    Route("PUT", "/certificates/default-role", "certificate_role.set",
          '-X PUT -d \'{"role": "admin"}\' $api/certificates/default-role', result="changed",
          errors="404"),
    Route("GET", "/usage", "usage.summary", "$api/usage", timeout_ms=USAGE_TIMEOUT_MS),
    Route("GET", "/usage/keys", "usage.keys", '"$api/usage/keys?prefix=orders/"',
          timeout_ms=USAGE_TIMEOUT_MS),
    Route("GET", "/usage/topics", "usage.topics", '"$api/usage/topics?pattern=orders.*"',
          timeout_ms=USAGE_TIMEOUT_MS),
    Route("POST", "/defrag", "defrag.start", "-X POST $api/defrag"),
    Route("GET", "/defrag", "defrag.status", "$api/defrag"),
    Route("POST", "/certificates/revoked", "certificate.revoke",
          f'-d \'{{"name": "ann", "key_id": "{"5e" * 32}"}}\' $api/certificates/revoked',
          result="revoked", errors="409"),
    Route("GET", "/certificates/revoked", "certificate.revoked", "$api/certificates/revoked"),
    Route("GET", "/certificates/status", "certificate.status", "$api/certificates/status"),
    Route("GET", "/health", nodes.health, "$api/health",
          description="Return the status of every node, and the findings of `cluster doctor`.",
          request_name="status", response_type=t.Health),
    Route("GET", "/totals", "totals", "$api/totals"),
    Route("GET", "/status", "status", "$api/status"),
    Route("GET", "/members", "members", "$api/members"),
    Route("GET", "/members/health", members.health, "$api/members/health",
          description="Return the leader's view of the members, and how many voters can fail.",
          request_name="member.health"),
    Route("GET", "/members/{name}/ok-to-stop", members.ok_to_stop, "$api/members/a/ok-to-stop",
          description="Succeed only if the cluster keeps its quorum when this member stops now.",
          request_name="member.health", parameters=p.MemberPath, errors="404 409"),
    Route("GET", "/whoami", "whoami", "$api/whoami"),
)
# fmt: on
