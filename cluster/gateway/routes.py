"""Every route of the HTTP API: one row each. OpenAPI, the reference and the tests with `curl` come
from this table.

A row either names a function of its own or a request of the cluster (cluster/requests.py), whose
arguments then stand under their names in the path, the query or a JSON body. What a row says of
arguments by itself has the notation of that table, and cluster/gateway/schemas.py has the types
that are not named.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from starlette.responses import Response

from cluster.gateway import (
    definitions,
    events,
    jobs,
    keys,
    nodes,
    replies,
    streams,
    webhooks,
    workers,
)
from cluster.gateway.call import Call
from cluster.requests import REQUESTS, Request
from hooks.jobs.options import JobOptions, QueueOptions

Answer = Callable[[Call], Awaitable[Response]]

BYTES: Final = "bytes"
"""A body as it is, in a request or an answer."""
STREAM: Final = "stream"


class Route(NamedTuple):
    """One method of one path below /api/v1."""

    method: str
    path: str
    serves: Answer | str  # a function, or the name of a request
    summary: str
    example: str  # what `curl` is told; capitals stand for what an earlier answer said
    asks: str = ""  # the request that its function sends, where that is not `serves`
    query: str = ""  # names that it takes, where no request has them
    headers: str = ""  # those that change what it does
    body: str = ""  # the members of its JSON body, where no request has them; or BYTES
    result: str = ""  # the names of what the request answers with, if it is no object
    gives: str = ""  # the schema of the answer, where `result` does not say it
    done: str = "200"  # the statuses of an answer
    errors: str = ""  # statuses that not every route may answer with

    @property
    def request(self) -> Request:
        """The row of the request that it sends."""
        return REQUESTS[self.serves if isinstance(self.serves, str) else self.asks]

    @property
    def permission(self) -> str:
        """What its caller must be granted."""
        return self.request.permission


# fmt: off
ROUTES: Final = (
    Route("GET", "/kv", keys.read, "A page of the keys that begin with a prefix; with `key` the "
          "value of that key.", '"$api/kv?prefix=gre&limit=100"', asks="range",
          query="prefix? after:text? limit? keys_only? level? key?",
          headers="If-Match If-None-Match", gives="Keys", errors="304 404 412"),
    Route("GET", "/kv/{key:path}", keys.read, "A value as it is; with `Accept: application/json` "
          "its revisions, too. The ETag is its revision.", "$api/kv/greeting", asks="get",
          query="level?", headers="If-Match If-None-Match", gives=BYTES, errors="304 404 412"),
    Route("PUT", "/kv/{key:path}", keys.write, "Write a key. `If-Match` and `If-None-Match: *` "
          "make it conditional.", "-X PUT --data-binary hello $api/kv/greeting", asks="put",
          query="ttl_ms?", headers="If-Match If-None-Match", body=BYTES, gives="Written",
          errors="412"),
    Route("DELETE", "/kv/{key:path}", keys.delete, "Delete a key.", "-X DELETE $api/kv/greeting",
          asks="delete", headers="If-Match If-None-Match", gives="Deleted", errors="412"),
    Route("PUT", "/kv", keys.write, "The same with the key in the query, for proxies that tidy "
          "paths up.", '-X PUT --data-binary hello "$api/kv?key=a//b"', asks="put",
          query="key ttl_ms?", headers="If-Match If-None-Match", body=BYTES, gives="Written",
          errors="412"),
    Route("DELETE", "/kv", keys.delete, "The same with the key in the query.",
          '-X DELETE "$api/kv?key=a//b"', asks="delete", query="key",
          headers="If-Match If-None-Match", gives="Deleted", errors="412"),
    Route("POST", "/txn", keys.transact, "If all conditions hold do one thing, else another.",
          '-d \'{"if": [{"key": "stock", "revision": 0}], '
          '"then": [{"put": {"key": "stock", "value": "9"}}]}\' $api/txn',
          asks="txn", body="if? then? else?", gives="Transacted", errors="404 409 412"),
    Route("GET", "/topics", events.topics, "The topics that were published to.", "$api/topics",
          asks="topics.list", query="after:text? limit? level?", gives="Topics"),
    Route("POST", "/topics/{topic}", events.publish, "Publish the body. A repetition with the same "
          "`Idempotency-Key` is answered with the first one's revision.",
          "-H 'Idempotency-Key: o7' -H 'Content-Type: application/json' -d '{\"id\": 7}' "
          "$api/topics/orders.created", asks="publish",
          query="key? delay_ms? expected_last_revision?", headers="Idempotency-Key", body=BYTES,
          gives="Published", done="201 202", errors="409 412"),
    Route("GET", "/events", events.page, "What follows a revision; waits up to `wait` seconds for "
          "something to come.", '"$api/events?after=0&pattern=orders.*&wait=30"',
          asks="events.read", query="after? pattern? limit? wait? level?", gives="EventPage",
          errors="410"),
    Route("GET", "/events/stream", streams.stream, "Events as they happen: server-sent events, or "
          "a JSON object a line with `Accept: application/x-ndjson`. With `requests=true` those "
          "that wait for a reply.",
          '-N --max-time 1 "$api/events/stream?pattern=orders.*"', asks="subscribe",
          query="pattern? after? requests?", headers="Last-Event-ID", gives=STREAM, errors="410"),
    Route("GET", "/events/search", events.search, "Events by what they have in common.",
          '"$api/events/search?pattern=orders.*&descending=true"', asks="events.query",
          query="pattern? key? actor? correlation_id? causation_id? from_revision? to_revision?"
          " from_ms? to_ms? cursor? limit? descending? level?", gives="Found"),
    Route("GET", "/events/{revision}", events.one, "One event.", "$api/events/REVISION",
          asks="events.get", query="level?", gives="Event", errors="404"),
    Route("GET", "/events/{revision}/handlers", nodes.explain, "What every handler makes of an "
          "event, and where it is.", "$api/events/REVISION/handlers", asks="hooks.explain",
          errors="404 410"),
    Route("GET", "/traces/{correlation_id}", events.trace, "Everything that belongs to an event.",
          "$api/traces/REVISION", asks="events.trace", query="limit? level?", gives="Trace"),

    Route("POST", "/requests/{topic}", replies.ask, "Publish the body and wait for the first reply "
          "to it. 202: it may still come, and `GET` waits on.",
          "-d apples $api/requests/prices.get", asks="emit", query="key? wait? timeout_ms?",
          headers="Idempotency-Key", body=BYTES, gives="Replied", done="200 202", errors="409"),
    Route("GET", "/requests/{id}", replies.fetch, "The reply to a request of one's own, for "
          "fifteen seconds after the first look; null if nobody answered in time.",
          "$api/requests/REQUEST",
          asks="reply.wait", query="wait?", gives="Replied", done="200 202"),
    Route("POST", "/requests/{id}/reply", replies.respond, "Answer a request. The first reply is "
          "accepted.", "-d 1.20 $api/requests/REQUEST/reply", asks="respond", body=BYTES,
          result="accepted"),

    Route("GET", "/replays", "replay.list", "Replays under way, and those that ended lately.",
          "$api/replays", gives="List"),
    Route("DELETE", "/replays/{id}", "replay.cancel", "Stop a replay. What was handed out stays "
          "so.", "-X DELETE $api/replays/REPLAY", result="changed", errors="404"),

    Route("GET", "/groups", "group.list", "The consumer groups, by name.", "$api/groups",
          gives="List"),
    Route("GET", "/groups/{group}", "group.describe", "Everything about a consumer group.",
          "$api/groups/billing", errors="404"),
    Route("PUT", "/groups/{group}", definitions.define_group, "Define a consumer group.",
          '-X PUT -d \'{"pattern": "orders.>", "mode": "competing", "start": "earliest"}\' '
          "$api/groups/billing", asks="group.define",
          body="pattern " + " ".join(f"{name}?" for name in definitions.GROUP[1:]), result="floor",
          errors="409 410"),
    Route("DELETE", "/groups/{group}", "group.remove", "Forget a consumer group.",
          "-X DELETE $api/groups/billing", result="removed", errors="404 409"),
    Route("POST", "/groups/{group}/pause", "group.pause", "Hand out nothing until `resume`.",
          "-X POST $api/groups/billing/pause", result="changed", errors="404"),
    Route("POST", "/groups/{group}/resume", "group.resume", "Hand out events again.",
          "-X POST $api/groups/billing/resume", result="changed", errors="404 409"),
    Route("POST", "/groups/{group}/seek", "group.seek", "Go to another place of the log.",
          '-d \'{"start": "earliest"}\' $api/groups/billing/seek', result="floor",
          errors="404 409 410"),
    Route("POST", "/groups/{group}/replays", "replay.start", "Hand out a part of the log to a "
          "group again, without moving it.", '-d \'{"from_revision": LETTER, "options": '
          "{\"rate_per_s\": 100}}' $api/groups/billing/replays", result="id", errors="404 409"),
    Route("POST", "/groups/{group}/fetch", workers.fetch, "Lease events to a member, which joins "
          "with its first fetch.", '-d \'{"member": "w1", "wait": 30}\' $api/groups/billing/fetch',
          asks="group.fetch", body="member limit? wait?", gives="Fetched", errors="404 409"),
    Route("POST", "/groups/{group}/settle", workers.settle, "Answer for what was fetched.",
          '-d \'{"member": "w1", "answers": [{"receipt": "RECEIPT", "verdict": "ack"}]}\' '
          "$api/groups/billing/settle", asks="group.settle", body="member answers",
          gives="Settled", errors="404 409"),
    Route("GET", "/groups/{group}/letters", "dlq.list", "The dead letters of a group.",
          "$api/groups/billing/letters", gives="List", errors="404"),
    Route("GET", "/groups/{group}/letters/{revision}", events.letter,
          "A dead letter and its event.", "$api/groups/billing/letters/LETTER", asks="dlq.show",
          query="level?", errors="404"),
    Route("PUT", "/groups/{group}/letters/{revision}", "dlq.edit", "Change what is redriven.",
          '-X PUT -d \'{"payload": {"id": 8}}\' $api/groups/billing/letters/LETTER',
          result="changed", errors="404 409"),
    Route("POST", "/groups/{group}/redrive", "dlq.redrive", "Give dead letters back to the group.",
          '-d \'{"revisions": [LETTER]}\' $api/groups/billing/redrive',
          result="*revision redriven_as", errors="404 409"),
    Route("POST", "/groups/{group}/discard", "group.discard", "Delete dead letters.",
          '-d \'{"revisions": [LETTER]}\' $api/groups/billing/discard', result="discarded",
          errors="404"),

    Route("GET", "/queues", "queue.list", "The queues of jobs.", "$api/queues", gives="List"),
    Route("GET", "/queues/{queue}", "queue.show", "A queue, its options and its jobs in numbers.",
          "$api/queues/mail", errors="404"),
    Route("PUT", "/queues/{queue}", definitions.define_queue, "Change the options that are named.",
          "-X PUT -d '{\"rate\": \"100/1m\"}' $api/queues/mail", asks="queue.define",
          body=" ".join(f"{name}?" for name in QueueOptions.__annotations__)),
    Route("DELETE", "/queues/{queue}", "queue.remove", "Remove a queue, a thousand jobs at a time: "
          "it is gone when none is left.", "-X DELETE $api/queues/mail", result="left",
          errors="404 409"),
    Route("GET", "/queues/{queue}/jobs", jobs.page, "The jobs of a queue that fit, by id.",
          '"$api/queues/mail/jobs?state=dead"', asks="job.list",
          query=" ".join(f"{name}?" for name in (*jobs.FILTERS, "after", "limit", "level")),
          gives="List", errors="404"),
    Route("POST", "/queues/{queue}/jobs", definitions.submit, "Submit a job.",
          '-d \'{"name": "send", "payload": {"to": "ann"}, "tags": ["news"]}\' '
          "$api/queues/mail/jobs", asks="job.submit",
          body="name " + " ".join(f"{name}?" for name in (*definitions.JOB[1:],
                                                           *JobOptions.__annotations__)),
          gives="Submitted", done="200 201", errors="409"),
    Route("GET", "/queues/{queue}/jobs/{id}", "job.show", "Everything about a job.",
          "$api/queues/mail/jobs/JOB", errors="404"),
    Route("POST", "/queues/{queue}/cancel", "job.cancel", "Cancel jobs.",
          "-d '{\"ids\": [JOB]}' $api/queues/mail/cancel", result="cancelled", errors="404"),
    Route("POST", "/queues/{queue}/retry", "job.retry", "Let jobs start now.",
          "-d '{\"ids\": [JOB]}' $api/queues/mail/retry", result="retried", errors="404 409"),
    Route("POST", "/queues/{queue}/change", "job.change", "Give jobs another priority or time.",
          '-d \'{"ids": [JOB], "options": {"priority": "high"}}\' $api/queues/mail/change',
          result="changed", errors="404"),
    Route("POST", "/queues/{queue}/move", "job.move", "Give jobs to another queue.",
          '-d \'{"ids": [JOB], "to": "urgent"}\' $api/queues/mail/move', result="moved",
          errors="404 409"),
    Route("POST", "/queues/{queue}/fetch", workers.fetch, "Lease jobs to a worker.",
          '-d \'{"member": "w1", "wait": 30}\' $api/queues/mail/fetch', asks="group.fetch",
          body="member limit? wait?", gives="Fetched", errors="404 409"),
    Route("POST", "/queues/{queue}/settle", workers.settle, "Answer for jobs that were fetched.",
          '-d \'{"member": "w1", "answers": [{"receipt": "RECEIPT", "verdict": "ack", '
          '"result": "sent"}]}\' $api/queues/mail/settle', asks="group.settle",
          body="member answers", gives="Settled", errors="404 409"),

    Route("GET", "/schedules", "schedule.list", "The schedules, by name.", "$api/schedules",
          gives="List"),
    Route("GET", "/schedules/{name}", "schedule.show", "A schedule, and where it is defined.",
          "$api/schedules/nightly", errors="404"),
    Route("GET", "/schedules/{name}/next", "schedule.next", "Its next times.",
          "$api/schedules/nightly/next", gives="Times", errors="404"),
    Route("PUT", "/schedules/{name}", "schedule.add", "Add a schedule, or change it.",
          '-X PUT -d \'{"timing": {"when": "30 2 * * *", "zone": "Europe/Riga"}, '
          '"effects": [{"publish": {"topic": "reports.due", "payload": ""}}]}\' '
          "$api/schedules/nightly", result="is_new", errors="404 409"),
    Route("DELETE", "/schedules/{name}", "schedule.remove", "Remove a schedule.",
          "-X DELETE $api/schedules/nightly", result="removed", errors="404 409"),
    Route("POST", "/schedules/{name}/pause", "schedule.pause", "Let nothing fire until `resume`.",
          "-X POST $api/schedules/nightly/pause", result="changed", errors="404"),
    Route("POST", "/schedules/{name}/resume", "schedule.resume", "Let it fire again.",
          "-X POST $api/schedules/nightly/resume", result="changed", errors="404"),
    Route("POST", "/schedules/{name}/run", "schedule.run", "Do now what it does.",
          "-X POST $api/schedules/nightly/run", result="times", errors="404 409"),

    Route("GET", "/handlers", "hooks.list", "The handlers of events.", "$api/handlers",
          gives="List"),
    Route("GET", "/handlers/{handler}", "hooks.info", "Everything about a handler.",
          "$api/handlers/charge_card", errors="404"),
    Route("GET", "/handlers/{handler}/history", nodes.history, "Its last attempts.",
          "$api/handlers/charge_card/history", asks="hooks.history", query="limit?", errors="404"),
    Route("POST", "/handlers/{handler}/enable", "hook.enable", "Let it go on.",
          "-X POST $api/handlers/charge_card/enable", result="changed", errors="404 409 410"),
    Route("POST", "/handlers/{handler}/disable", "hook.disable", "Start nothing more of it.",
          '-d \'{"reason": "the bank is closed"}\' $api/handlers/charge_card/disable',
          result="changed", errors="404"),

    Route("GET", "/webhooks", "webhook.list", "The webhooks of the cluster, by id.",
          "$api/webhooks", gives="List"),
    Route("POST", "/webhooks", "webhook.create", "Send the events of a pattern to a receiver. The "
          "answer has the secret, this once.",
          '-d \'{"definition": {"url": "http://127.0.0.1:5000/hook", "pattern": "orders.>"}, '
          '"options": {"name": "press"}}\' $api/webhooks', errors="404 409"),
    Route("GET", "/webhooks/{webhook}", "webhook.show", "A webhook, and how it is.",
          "$api/webhooks/ep_shop", errors="404"),
    Route("PUT", "/webhooks/{webhook}", "webhook.update", "Change the keys that are named.",
          '-X PUT -d \'{"definition": {"timeout": "5s"}}\' $api/webhooks/ep_shop',
          errors="404 409"),
    Route("POST", "/webhooks/{webhook}/rotate", "webhook.rotate", "Give it a new secret; the old "
          "one signs as well for a while.", "-X POST $api/webhooks/ep_shop/rotate",
          errors="404 409"),
    Route("POST", "/webhooks/{webhook}/test", "webhook.test", "Send an event that is in no log.",
          "-X POST $api/webhooks/ep_shop/test", errors="404 409"),
    Route("GET", "/webhooks/{webhook}/deliveries", "webhook.deliveries", "Its last attempts, the "
          "newest first.", "$api/webhooks/ep_shop/deliveries", gives="List", errors="404"),
    Route("GET", "/webhooks/{webhook}/deliveries/{number}/answer", webhooks.answer, "The beginning "
          "of what the receiver said.", "$api/webhooks/ep_shop/deliveries/DELIVERY/answer",
          asks="webhook.answer", gives=BYTES, errors="404"),
    Route("POST", "/webhooks/{webhook}/resend", "webhook.resend", "Send one event again.",
          '-d \'{"revision": REVISION}\' $api/webhooks/ep_shop/resend', errors="404 409"),
    Route("POST", "/webhooks/{webhook}/recover", "webhook.recover", "Send everything again that "
          "was given up since a time.", '-d \'{"since_ms": 0}\' $api/webhooks/ep_shop/recover',
          errors="404 409"),
    Route("POST", "/webhooks/{webhook}/enable", "webhook.enable", "Let it go on where it stopped.",
          "-X POST $api/webhooks/ep_shop/enable", errors="404 409 410"),
    Route("POST", "/webhooks/{handler}/disable", "hook.disable", "Send nothing until `enable`.",
          "-X POST $api/webhooks/ep_shop/disable", result="changed", errors="404"),
    Route("DELETE", "/webhooks/{webhook}", "webhook.delete", "Forget it with its secrets.",
          "-X DELETE $api/webhooks/ep_press", result="deleted", errors="404"),

    Route("GET", "/vetoes", "veto.list", "The rules that may refuse what is written, by name.",
          "$api/vetoes", gives="List"),
    Route("POST", "/vetoes", "veto.set", "Make a rule, or change it.", '-d \'{"rule": {"name": '
          '"totals", "keys": "bills/", "require": "json.total > 0"}}\' $api/vetoes',
          result="changed", errors="409"),
    Route("POST", "/vetoes/{name}/disable", "veto.disable", "Ask it no more.",
          "-X POST $api/vetoes/totals/disable", result="changed", errors="404"),
    Route("POST", "/vetoes/{name}/enable", "veto.enable", "Ask it again.",
          "-X POST $api/vetoes/totals/enable", result="changed", errors="404"),
    Route("DELETE", "/vetoes/{name}", "veto.remove", "Remove a rule that a request made.",
          "-X DELETE $api/vetoes/totals", result="removed", errors="404"),

    Route("GET", "/tokens", "token.list", "The tokens and certificates that have rights of their "
          "own, by name.", "$api/tokens", gives="List"),
    Route("GET", "/tokens/{name}", "token.show", "What a token may do, and for how long.",
          "$api/tokens/shop", errors="404"),
    Route("POST", "/tokens", "token.create", "Make a token. The answer has its text, this once.",
          '-d \'{"name": "press", "roles": ["reader"]}\' $api/tokens', errors="404 409"),
    Route("PUT", "/tokens/{name}", "token.change", "Give it other rights, or another end.",
          '-X PUT -d \'{"grants": ["keys.read:site/"]}\' $api/tokens/shop', result="changed",
          errors="404 409"),
    Route("DELETE", "/tokens/{name}", "token.revoke", "Take all rights from it, at once.",
          "-X DELETE $api/tokens/press", result="revoked", errors="404 409"),
    Route("POST", "/tokens/{name}/rotate", "token.rotate", "Give it a new secret; the old one "
          "works on for a while.", "-X POST $api/tokens/shop/rotate", errors="404 409"),
    Route("GET", "/roles", "role.list", "Named lists of grants.", "$api/roles", gives="List"),
    Route("PUT", "/roles/{name}", "role.set", "Define a role.",
          '-X PUT -d \'{"grants": ["observe", "keys.read:orders/"]}\' $api/roles/support',
          result="is_new", errors="409"),
    Route("DELETE", "/roles/{name}", "role.remove", "Remove a role.",
          "-X DELETE $api/roles/support", result="removed", errors="404 409"),
    Route("GET", "/certificates/default-role", "certificate_role.show", "The role of certificates "
          "that have no entry of their own.", "$api/certificates/default-role"),
    Route("PUT", "/certificates/default-role", "certificate_role.set", "Set that role. With `none` "
          "such certificates need a token.",
          '-X PUT -d \'{"role": "admin"}\' $api/certificates/default-role', result="changed",
          errors="404"),

    Route("GET", "/health", nodes.health, "Every node, and what `cluster doctor` finds.",
          "$api/health", asks="status"),
    Route("GET", "/status", "status", "What the node that answers says of itself.", "$api/status"),
    Route("GET", "/members", "members", "The nodes that belong to the cluster.", "$api/members",
          result="*name uid address role client"),
    Route("GET", "/whoami", "whoami", "Who one is with this token, and what one may do.",
          "$api/whoami"),
)
# fmt: on
