"""The limits of the event log and consumer groups, each with its unit, reason and precedent.

Limits that affect apply are constants, because states would diverge if nodes had different ones.

*Apply* is the execution of a Raft log entry, during which a node does nothing else. So long work is
divided into *slices* or *commands* of bounded size. A partition's *floor* is the revision up to
which a group has finished its events, and a group *sleeps* while it is idle and has no members.
"""

from typing import Final

# Topics and patterns. NATS has no limit, but names end up in every index and log line, so ours are
# generous for people and small for machines. The number of topics is unlimited, but each keeps a
# row forever for `expected_last_revision`, so put ids in the key of an event, not in its topic.
TOPIC_SEGMENTS_MAX: Final = 16  # segments in a topic
SEGMENT_BYTES_MAX: Final = 256  # size of one segment of a topic or pattern
NAME_BYTES_MAX: Final = 256  # a group or member name, for the same reason

# Cache of the newest events. Readers at the head never touch SQLite, and
# lagging readers read from disk, so these limits affect only speed.
TAIL_EVENTS_MAX: Final = 8_192  # events in the cache
TAIL_BYTES_MAX: Final = 8 * 1024 * 1024  # size of those events

# Subscriptions. A credit is one event (NATS max_ack_pending and RSocket request-n count the same).
CREDITS_MAX: Final = 1_000_000  # outstanding credits of a subscription
READ_BYTES_MAX: Final = 1024 * 1024  # one read of a subscription, unless its first event is larger
BOOKMARK_REVISIONS: Final = 1_000  # a lagging reader without matches gets its position this often
TOPIC_MATCHES_CACHED_MAX: Final = 4_096  # pattern matches per reader; a full cache is cleared

# Message ids. They are kept for two minutes, as in NATS (SQS: 5, Service Bus: 10 by default).
# Expired ids are deleted in slices, between heartbeats.
MESSAGE_ID_BYTES_MAX: Final = 256  # size of a message id; only its digest is stored
MESSAGE_ID_WINDOW_MS: Final = 120_000  # on the elapsed clock
MESSAGE_IDS_EXPIRED_MAX: Final = 5_000  # ids deleted by one command, a microsecond each
SCHEMA_VERSION_BYTES_MAX: Final = 256  # stored in each event: a name or number, not a schema

# Delayed events. They are part of the state, and so of every snapshot. SQS allows 15 minutes.
DELAYED_EVENTS_MAX: Final = 1_000_000  # pending events in the cluster
DELAYED_BYTES_MAX: Final = 1024 * 1024 * 1024  # size of those events
DELAY_MS_MAX: Final = 10 * 366 * 86_400_000  # ten years
DELAYED_PUBLISHED_MAX: Final = 1_000  # events published by one command, in order
DELAYED_PUBLISHED_BYTES_MAX: Final = 4 * 1024 * 1024  # their size, the same as one request's

# Request and reply. Waiting requests are part of the state; NATS leaves the timeout to the client.
REQUESTS_WAITING_MAX: Final = 100_000  # requests whose reply is pending or not yet fetched
REPLY_MS_MAX: Final = 7 * 86_400_000  # how long a request stays open; a person may reply
REPLY_KEPT_MS: Final = 15_000  # extra time for a requester that must first find another node
REPLIES_BYTES_MAX: Final = 64 * 1024 * 1024  # replies that have not been fetched yet
CALLS_MAX: Final = 1_000_000  # waiting calls of clients, and all that ended within REPLY_KEPT_MS
CALLS_BYTES_MAX: Final = 1024 * 1024 * 1024  # of their results
REQUESTS_EXPIRED_MAX: Final = 1_000  # requests deleted by one reply.expire or call.expire

# Wall clock. Past corrections are kept to compute the age of events.
CLOCK_CORRECTIONS_MAX: Final = 1_000  # corrections that are remembered

# Retention. A slice is applied without yielding, and must not delay a heartbeat.
RETENTION_RULES_MAX: Final = 100  # Kafka and JetStream: one per topic or stream; ours are patterns
RETENTION_TRIMS_MAX: Final = 1_000  # patterns with tracked deletions; further gaps hit all topics
RETENTION_SLICE_BATCHES_MAX: Final = 250  # batches that one slice counts, and that it deletes
RETENTION_SLICE_GROUPS_MAX: Final = 50  # groups whose unread losses one slice counts
RETENTION_SLICE_SLEEPERS_MAX: Final = 500  # the same for groups that may sleep: about 20 ms
RETENTION_SLICE_EVENTS_MAX: Final = 2_000  # events in those batches, unless the first has more
RETENTION_SLICE_BYTES_MAX: Final = 1024 * 1024  # the same in bytes
OVERLAPS_CACHED_MAX: Final = 16_384  # cached pairs of patterns, per process

# Value capture. Every put looks up its rule, once for each distinct prefix length.
CAPTURE_RULES_MAX: Final = 64  # rules in the cluster
CAPTURE_PREFIX_BYTES_MAX: Final = 1024  # the same as a key
CAPTURE_BYTES_MAX: Final = 1024 * 1024  # the captured start of a value
CAPTURE_BYTES_DEFAULT: Final = 1024  # what a `truncated` rule keeps by default

# Node reports. They are short lines of text.
REPORTING_NODES_MAX: Final = 1_000  # more than any cluster has; removed nodes are deleted
REPORT_TEXT_BYTES_MAX: Final = 1024  # size of one reason, change or problem in a report
REPORT_TEXTS_MAX: Final = 64  # changes or problems in one report

# Consumer groups. Kafka and JetStream leave these to the operator and pay with slow controllers.
GROUPS_MAX: Final = 1_000  # excluding those that may sleep, which WEBHOOKS_MAX limits
GROUP_CHANGES_MAX: Final = 32_768  # recent changes whose group is remembered
ADVANCED_GROUPS_MAX: Final = 128  # idle groups whose floors one operation moves
RENEWED_MEMBERS_MAX: Final = 256  # sessions that one request renews
MEMBERS_MAX: Final = 100  # members of one group: assignment is recomputed as a whole in apply
PARTITIONS_MAX: Final = 256  # per group: a power of two, fixed for the life of a group
PARTITIONS_DEFAULT: Final = 16  # the default number of partitions
SESSION_TTL_MS_MIN: Final = 500  # if shorter than a leader change, every election expires members
SESSION_TTL_MS_MAX: Final = 3_600_000  # if longer, a dead owner's partitions stall for hours
EXPIRE_MEMBERSHIPS_MAX: Final = 64  # (member, group) pairs removed by one command: a bounded apply
COOLDOWN_MS_MAX: Final = 3_600_000  # if longer, a new member is idle for hours
REBALANCED_GROUPS_MAX: Final = 16  # groups reassigned by one group.rebalance

# Competing groups. Every leased, waiting or held event is stored in a row that apply must handle.
LEASE_MS_MIN: Final = 500  # if shorter than a leader change, every election redelivers
LEASE_MS_MAX: Final = 43_200_000  # the longest lease of an event or job, as in SQS
DELIVERIES_MAX: Final = 1_000  # of one event, before it becomes a dead letter
BACKOFF_STEPS_MAX: Final = 16  # delays in a group's backoff; the last one repeats
REDELIVERY_DELAY_MS_MAX: Final = 604_800_000  # a week; use a schedule for longer delays
IN_FLIGHT_MAX: Final = 10_000  # leased events of one group (JetStream: max_ack_pending, 1,000)
WAITING_MAX: Final = 10_000  # events per group waiting for redelivery, before reading stops
HELD_MAX: Final = 10_000  # events held behind others of their key, before reading stops
FETCH_EVENTS_MAX: Final = 1_000  # leased by one fetch
ASYNC_CONCURRENCY_MAX: Final = 1_000  # async jobs of one queue in a worker or a node
ASYNC_CONCURRENCY_WITH_ORM: Final = 16  # default with Django's ORM; PostgreSQL has 100 connections
FETCH_SCAN_EVENTS_MAX: Final = 10_000  # scanned by one fetch, whether or not they match
FETCH_SCAN_BYTES_MAX: Final = 4 * 1024 * 1024  # of the scanned batches, after the first
SETTLE_ITEMS_MAX: Final = 1_000  # verdicts in one request: as many as one fetch leases
LEASES_EXPIRED_EVENTS_MAX: Final = 500  # events released by one command
FAILED_BYTES_MAX: Final = 4 * 1024 * 1024  # events that expire or are dead-lettered in one pass
DEAD_LETTERS_WRITTEN_MAX: Final = 100  # dead letters deferred by a full list, written by one fetch
GROUP_PATTERNS_MAX: Final = 64  # of one `HookGroup`; each pair is checked for overlap
PATTERNS_COMPILED_MAX: Final = 1_024  # cached per node: more than GROUPS_MAX

# Stored data. Overwriting, deleting or comparing a value reads it, at 1.3 ms per MiB. Effects also
# count the delayed events that they cancel. A settle or checkpoint adds its events' log entries:
# four times for dead letters, and twice with effects or reports. A redrive or discard counts errors
# and attempts six times, and a discard also the events. Those four requests are split to fit.
REPLACED_BYTES_MAX: Final = 32 * 1024 * 1024  # per batch, transaction, or effects of one event
LOOKUP_BYTES_MAX: Final = REPLACED_BYTES_MAX // 2  # batches cached: all that one request may read
LOOKUP_BATCHES_MAX: Final = 1_024  # a small batch takes several times its size in memory
EVENT_SUMMARIES_MAX: Final = 16_384  # events whose topic and key are cached for fetches: 3 MiB

# Jobs. An unread queue must not fill the disk, and no single apply may take long.
JOBS_MAX: Final = 5_000_000  # per queue, including finished jobs that are not trimmed
JOBS_BYTES_MAX: Final = 4 * 1024 * 1024 * 1024  # of their contents
JOBS_FINISHED_MAX: Final = 1_000_000  # finished jobs with details, per queue; the oldest go first
JOBS_KEPT_BYTES: Final = 1024 * 1024 * 1024  # the default budget for what functions `keep`
JOBS_TRIMMED_MAX: Final = 250  # by one command, for each limit
JOBS_SCANNED_MAX: Final = 2_000  # scanned by one claim, including held jobs
JOBS_DUE_MAX: Final = 500  # made ready or deleted by one command
JOBS_OVERDUE_MAX: Final = 100  # cancelled by one command for their `expires` or `deadline`
JOBS_DELETED_BYTES_MAX: Final = 16 * 1024 * 1024  # of the jobs that one command deletes
JOBS_CHANGED_MAX: Final = 1_000  # by one operator command
JOBS_FOUND_MAX: Final = 100_000  # ids in one response
JOBS_BACKFILLED_MAX: Final = 200  # that one command gives the options of a new definition
JOBS_BACKFILLED_BYTES_MAX: Final = 2 * 1024 * 1024  # of their contents
JOBS_BACKFILL_SCANNED_MAX: Final = 20_000  # of any queue, among which that command looks for them
GIVEN_BACK_MAX: Final = 50  # unreadable jobs in one request, each of which rewrites its lease
JOB_SILENCE_MS: Final = 1_500  # after which a worker's jobs with `overlap` go to other workers
JOB_DEFINITIONS_MAX: Final = 2_000  # functions that are registered for one queue
JOB_SCHEDULES_MAX: Final = 500  # schedules that the functions of one queue declare
JOB_DEFINITIONS_BYTES_MAX: Final = 512 * 1024  # of the functions of one worker and queue
JOB_FORMER_NAMES_MAX: Final = 16  # successive renames of one function that are followed
JOB_PATTERNS_MAX: Final = 64  # definitions of one queue whose name is a pattern
JOB_CODE_VERSIONS_MAX: Final = 32  # different sets of functions that count, per queue and owner
UNIQUE_JSON_BYTES_MAX: Final = 64 * 1024  # a definition's `unique` compares larger JSON as bytes
UNIQUE_JSON_DEPTH_MAX: Final = 32  # the same for JSON that is nested deeper
JOB_SERIES_MAX: Final = 300  # pairs of a queue and a job name with metrics of their own
JOB_SERIES_PER_QUEUE_MAX: Final = 100  # so that generated names in one queue do not take them all
QUEUE_HISTORIES_MAX: Final = 1_000  # the most recently active queues have a chart
JOB_FAILURES_MAX: Final = 20  # the most recent failed attempts that a job keeps
JOB_LOG_BYTES_MAX: Final = 16 * 1024  # the end of an attempt's output
JOB_TIMEOUT_MS: Final = 3_600_000  # of a job without a timeout, on nodes and in `tremula-worker`
JOB_TAGS_MAX: Final = 16  # tags of one job
JOB_KEEP_MS_MAX: Final = 366 * 86_400_000  # how long a finished job can be kept
RESULT_BYTES_MAX: Final = 1024 * 1024  # of a job or step: the same as a payload
OLDER_RESULT_BYTES_MAX: Final = 64 * 1024  # before entry version 13
LARGE_RESULT_BYTES: Final = 64 * 1024  # a larger result may not fit into a node's requests

# Checkpoints and dead letters.
COMPLETIONS_MAX: Final = 4_096  # completed events above the floor of one partition
LEFT_WAITING_MAX: Final = 131_072  # events of one handler that wait below its completed ones
CHECKPOINT_EFFECTS_MAX: Final = 1_000  # events with effects: as many as the operations of a batch
CHECKPOINT_STEPS_MAX: Final = 2_000  # all effects in one checkpoint: 20 to 30 ms
EFFECT_OPERATIONS_MAX: Final = 1_000  # operations that a handler returns for one event
SKIPPED_MAX: Final = 10_000  # events skipped without dead letters: the same as DEAD_LETTERS_MAX
EXECUTED_MAX: Final = 512  # reported attempts: each looks up its event, 10 to 40 us
EFFECT_HOPS_MAX: Final = 16  # event -> effect -> event ...: stops a handler that triggers itself
DECLARED_HOPS_MAX: Final = 10_000  # the highest `max_hops` with which a handler can raise that
NEW_CHAIN_DELAY_MS_MIN: Final = 1_000  # a delay that resets the hop count: such a loop is not tight
DEAD_LETTERS_MAX: Final = 10_000  # per group; then it waits, or only a hook's failed keys do
ERROR_BYTES_MAX: Final = 4_096  # of the error text kept with a dead letter
FAILURES_MAX: Final = 20  # the most recent attempts that a dead letter keeps
FAILURES_BYTES_MAX: Final = 16 * 1024  # their errors and output
DEAD_LETTER_COPIES_BYTES_MAX: Final = 64 * 1024 * 1024  # per group; later events are not copied
REDRIVE_BYTES_MAX: Final = 4 * 1024 * 1024  # events in one redrive, the same as one request
READ_ROWS_MAX: Final = 1_000  # rows of one listing

# Replays.
REPLAYS_MAX: Final = 100  # running or recently finished
REPLAY_STEP_EVENTS_MAX: Final = 1_000  # events delivered by one step
REPLAY_SCAN_EVENTS_MAX: Final = 10_000  # scanned by one step after its first batch, as in a fetch
REPLAY_SCAN_BYTES_MAX: Final = 4 * 1024 * 1024  # size of those events
REPLAY_RATE_MAX: Final = 1_000_000  # events per second; anything higher is in effect unlimited
REPLAY_KEY_BYTES_MAX: Final = 1_024  # the same as a key

# Event index and queries. These limit a node's work and memory, and affect no result.
INDEX_LAG_EVENTS_MAX: Final = 65_536  # the index yields to writes until it lags this much
BACKLOG_COUNTED_MAX: Final = 10_000  # a group's backlog is exact up to this, and then estimated
BACKLOG_SCANNED_BYTES_MAX: Final = 16 * 1024 * 1024  # unindexed events; the rest count as pending
INDEX_RUN_TOPICS_MAX: Final = 1_024  # topics listed per index run; with more, wildcards scan
INDEX_RUN_TOPICS_BYTES_MAX: Final = 64 * 1024  # of that list
QUERY_TOPICS_MAX: Final = 64  # topics that a pattern is expanded to; beyond that it is not expanded
QUERY_EXAMINED_MAX: Final = 20_000  # events scanned per page, about 30 ms; index entries count 1/8
TRACE_EVENTS_MAX: Final = 10_000  # in one trace response
TRACE_EXAMINED_MAX: Final = 1_000_000  # scanned for it while the index is not built
MAP_EVENTS_MAX: Final = 10_000  # the newest events, from which the map is derived
MAP_NODES_MAX: Final = 300  # topics, prefixes, hooks and queues in the map
MAP_OUTPUTS_MAX: Final = 8  # of one hook's topics and prefixes that no hook reads, or of signals
STORY_ENTRIES_MAX: Final = 50  # events in a page of a key's story, and jobs
STORY_ROWS_MAX: Final = 100  # writes for one entry, and timers
STORY_EXAMINED_MAX: Final = 2_000  # events scanned for the writes of one entry
STORY_TEXT_CHARS_MAX: Final = 200  # of a payload or a value in a story
CALL_TEXT_BYTES_MAX: Final = 200  # of a call's result or reason in a view
PAST_CALLS_MAX: Final = 1_000  # of each handler, whose outcomes a node remembers for its views
PAST_CALL_HANDLERS_MAX: Final = 100  # the most recently called ones, for which it does that
PAST_CALLS_TOTAL_MAX: Final = 10_000  # remembered outcomes, which those handlers share equally
VIEW_BYTES_MAX: Final = 16 * 1024 * 1024  # of the map's window, and of a page of a story

# Hazards.
HAZARDS_PER_HANDLER_MAX: Final = 32  # or per queue; the most recent ones are kept
HAZARD_KEPT_MS: Final = 7 * 24 * 60 * 60 * 1000  # after it was last seen
HAZARD_TEXT_BYTES_MAX: Final = 1_024  # a longer message is cut
HAZARD_REPEAT_MS: Final = 10_000  # between two reports of a hazard by one node or worker
HAZARDS_TRACKED_MAX: Final = 4_096  # that a process remembers having logged

# Internal limits.
INTEGER_MAX: Final = 2**63 - 1  # what SQLite stores; msgpack would carry one bit more

assert PARTITIONS_MAX & (PARTITIONS_MAX - 1) == 0, "the hash is masked, so a power of two"
assert PARTITIONS_DEFAULT <= PARTITIONS_MAX
assert SESSION_TTL_MS_MIN < SESSION_TTL_MS_MAX
assert READ_BYTES_MAX <= TAIL_BYTES_MAX, "a reader at the head is served from memory"
assert EXPIRE_MEMBERSHIPS_MAX >= 1
