"""The limits of the event log and consumer groups, each with its unit, reason and precedent.

Limits that affect apply are constants, because states would diverge if nodes had different ones.
"""

from typing import Final

# Topics and patterns. NATS has no limit, but names end up in every index and log line, so ours are
# generous for people and small for machines.
TOPIC_SEGMENTS_MAX: Final = 16
SEGMENT_BYTES_MAX: Final = 256
NAME_BYTES_MAX: Final = 256  # a group or member name, for the same reason

# Each node's in-memory ring of the newest events. Readers at the head never touch SQLite, and
# lagging readers read from disk, so these limits affect only speed.
TAIL_EVENTS_MAX: Final = 8_192
TAIL_BYTES_MAX: Final = 8 * 1024 * 1024

# Subscriptions. A credit is one event (NATS max_ack_pending and RSocket request-n count the same).
CREDITS_MAX: Final = 1_000_000
READ_BYTES_MAX: Final = 1024 * 1024  # one read of a subscription, unless its first event is larger
BOOKMARK_REVISIONS: Final = 1_000  # a lagging reader without matches gets its position this often
TOPIC_MATCHES_CACHED_MAX: Final = (
    4_096  # cached pattern matches per reader; a full cache is cleared
)

# Publishing. Message ids are kept for two minutes, as in NATS (SQS: 5, Service Bus: 10 by default).
# Expired ids are deleted in slices, between heartbeats.
MESSAGE_ID_BYTES_MAX: Final = 256
MESSAGE_ID_WINDOW_MS: Final = 120_000  # on the elapsed clock
MESSAGE_IDS_EXPIRED_MAX: Final = 5_000  # ids deleted by one command, a microsecond each
SCHEMA_VERSION_BYTES_MAX: Final = 256  # stored in each event: a name or number, not a schema

# Delayed events. They are part of the state, and so of every snapshot. SQS allows 15 minutes.
DELAYED_EVENTS_MAX: Final = 1_000_000
DELAYED_BYTES_MAX: Final = 1024 * 1024 * 1024
DELAY_MS_MAX: Final = 10 * 366 * 86_400_000  # ten years
DELAYED_PUBLISHED_MAX: Final = 1_000  # events published by one command, in order
DELAYED_PUBLISHED_BYTES_MAX: Final = 4 * 1024 * 1024  # their size, the same as one request's

# Request and reply. Waiting requests are part of the state; NATS leaves the timeout to the client.
REQUESTS_WAITING_MAX: Final = 100_000
REPLY_MS_MAX: Final = 7 * 86_400_000  # a person may have to reply
REPLY_KEPT_MS: Final = 15_000  # extra time for a requester that must first find another node
REPLIES_BYTES_MAX: Final = 64 * 1024 * 1024  # replies that have not been fetched yet
REQUESTS_EXPIRED_MAX: Final = 1_000  # requests deleted by one reply.expire

# The wall clock. Past corrections are kept to compute the age of events.
CLOCK_CORRECTIONS_MAX: Final = 1_000

# Retention. A slice is applied without yielding, and must not delay a heartbeat.
RETENTION_RULES_MAX: Final = 100  # Kafka and JetStream: one per topic or stream; ours are patterns
RETENTION_TRIMS_MAX: Final = 1_000  # patterns that have deleted events, including removed rules
RETENTION_SLICE_BATCHES_MAX: Final = 250  # batches that one slice counts, and that it deletes
RETENTION_SLICE_GROUPS_MAX: Final = 50  # groups whose unread losses one slice counts
RETENTION_SLICE_SLEEPERS_MAX: Final = 500  # the same for groups that may sleep: about 20 ms
RETENTION_SLICE_EVENTS_MAX: Final = 2_000  # events in those batches, unless the first has more
RETENTION_SLICE_BYTES_MAX: Final = 1024 * 1024  # the same in bytes
OVERLAPS_CACHED_MAX: Final = 16_384  # cached pairs of patterns, per process

# Value capture. Every put looks up its rule, once for each distinct prefix length.
CAPTURE_RULES_MAX: Final = 64
CAPTURE_PREFIX_BYTES_MAX: Final = 1024  # the same as a key
CAPTURE_BYTES_MAX: Final = 1024 * 1024  # the captured start of a value
CAPTURE_BYTES_DEFAULT: Final = 1024

# Node reports, which are short lines of text.
REPORTING_NODES_MAX: Final = 1_000  # more than any cluster has; removed nodes are deleted
REPORT_TEXT_BYTES_MAX: Final = 1024
REPORT_TEXTS_MAX: Final = 64  # changes or problems in one report

# Consumer groups. Kafka and JetStream leave these to the operator and pay with slow controllers.
GROUPS_MAX: Final = 1_000  # excluding those that may sleep, which WEBHOOKS_MAX limits
GROUP_CHANGES_MAX: Final = 32_768  # recent changes whose group is remembered
ADVANCED_GROUPS_MAX: Final = 128  # idle groups whose floors one operation moves
RENEWED_MEMBERS_MAX: Final = 256  # sessions that one request renews
MEMBERS_MAX: Final = 100  # members of one group: assignment is recomputed as a whole in apply
PARTITIONS_MAX: Final = 256  # a power of two, fixed for the life of a group
PARTITIONS_DEFAULT: Final = 16
SESSION_TTL_MS_MIN: Final = 500  # if shorter than a leader change, every election expires members
SESSION_TTL_MS_MAX: Final = 3_600_000  # if longer, a dead owner's partitions stall for hours
EXPIRE_MEMBERSHIPS_MAX: Final = 64  # (member, group) pairs removed by one command: a bounded apply

COOLDOWN_MS_MAX: Final = 3_600_000  # if longer, a new member is idle for hours
REBALANCED_GROUPS_MAX: Final = 16  # groups reassigned by one group.rebalance

# Competing groups. Every leased, waiting or held event is stored in a row that apply must handle.
LEASE_MS_MIN: Final = 500  # if shorter than a leader change, every election redelivers
LEASE_MS_MAX: Final = 43_200_000  # SQS: 12 hours
DELIVERIES_MAX: Final = 1_000  # of one event, before it becomes a dead letter
BACKOFF_STEPS_MAX: Final = 16
REDELIVERY_DELAY_MS_MAX: Final = 604_800_000  # a week; use a schedule for longer delays
IN_FLIGHT_MAX: Final = 10_000  # leased events of one group (JetStream: max_ack_pending, 1,000)
WAITING_MAX: Final = 10_000  # events per group waiting for redelivery, before reading stops
HELD_MAX: Final = 10_000  # events held behind others of their key, before reading stops
FETCH_EVENTS_MAX: Final = 1_000  # leased by one fetch
FETCH_SCAN_EVENTS_MAX: Final = 10_000  # scanned by one fetch, whether or not they match
FETCH_SCAN_BYTES_MAX: Final = 4 * 1024 * 1024  # of the scanned batches, after the first
SETTLE_ITEMS_MAX: Final = 1_000  # as many as one fetch leases
LEASES_EXPIRED_EVENTS_MAX: Final = 500  # events released by one command
FAILED_BYTES_MAX: Final = 4 * 1024 * 1024  # events that expire or are dead-lettered in one pass
DEAD_LETTERS_WRITTEN_MAX: Final = 100  # dead letters deferred by a full list, written by one fetch
PATTERNS_COMPILED_MAX: Final = 1_024  # cached per node: more than GROUPS_MAX
# Stored values that one request overwrites, deletes or compares: 1.3 ms for each MiB.
REPLACED_BYTES_MAX: Final = 32 * 1024 * 1024
LOOKUP_BYTES_MAX: Final = REPLACED_BYTES_MAX // 2  # batches cached: all that one request may read
LOOKUP_BATCHES_MAX: Final = 1_024  # a small batch takes several times its size in memory
EVENT_SUMMARIES_MAX: Final = (
    16_384  # events whose topic and key are cached for fetches, about 3 MiB
)

# Jobs. An unread queue must not fill the disk, and no single apply may take long.
JOBS_MAX: Final = 5_000_000  # per queue, including finished jobs that are still kept
JOBS_BYTES_MAX: Final = 4 * 1024 * 1024 * 1024  # of their contents
JOBS_FINISHED_MAX: Final = 1_000_000  # finished jobs per queue; any more are deleted immediately
JOBS_SCANNED_MAX: Final = 2_000  # scanned by one claim, including held jobs
JOBS_DUE_MAX: Final = 500  # made ready or deleted by one command
JOBS_DELETED_BYTES_MAX: Final = 16 * 1024 * 1024  # of the jobs that one command deletes
JOBS_CHANGED_MAX: Final = 1_000  # by one operator command
JOBS_FOUND_MAX: Final = 100_000  # ids in one response
JOB_FAILURES_MAX: Final = 20  # the most recent failed attempts that a job keeps
JOB_LOG_BYTES_MAX: Final = 16 * 1024  # the end of an attempt's output
JOB_TAGS_MAX: Final = 16
JOB_KEEP_MS_MAX: Final = 366 * 86_400_000
RESULT_BYTES_MAX: Final = 64 * 1024  # store larger results under a key

# One checkpoint command.
COMPLETIONS_MAX: Final = 4_096  # completed events above the floor of one partition
CHECKPOINT_EFFECTS_MAX: Final = 1_000  # as many as the operations of a batch
CHECKPOINT_STEPS_MAX: Final = 2_000  # all effects in one checkpoint: 20 to 30 ms
EFFECT_OPERATIONS_MAX: Final = 1_000
SKIPPED_MAX: Final = 10_000  # events skipped without dead letters: the same as DEAD_LETTERS_MAX
EXECUTED_MAX: Final = 512  # reported attempts: each looks up its event, 10 to 40 us
EFFECT_HOPS_MAX: Final = 16  # event -> effect -> event ...: stops a handler that triggers itself
DEAD_LETTERS_MAX: Final = 10_000  # per group; a full list stops the group and loses nothing
ERROR_BYTES_MAX: Final = 4_096  # of the error text kept with a dead letter
FAILURES_MAX: Final = 20  # the most recent attempts that a dead letter keeps
FAILURES_BYTES_MAX: Final = 16 * 1024  # their errors and output
DEAD_LETTER_COPIES_BYTES_MAX: Final = 64 * 1024 * 1024  # per group: 10,000 dead letters of 6 KiB
REDRIVE_BYTES_MAX: Final = 4 * 1024 * 1024  # events in one redrive, the same as one request
READ_ROWS_MAX: Final = 1_000  # rows of one listing

# Replays.
REPLAYS_MAX: Final = 100  # running or recently finished
REPLAY_STEP_EVENTS_MAX: Final = 1_000  # events delivered by one step
REPLAY_SCAN_EVENTS_MAX: Final = 10_000  # scanned by one step after its first batch, as in a fetch
REPLAY_SCAN_BYTES_MAX: Final = 4 * 1024 * 1024
REPLAY_RATE_MAX: Final = 1_000_000  # events per second; anything higher is in effect unlimited
REPLAY_KEY_BYTES_MAX: Final = 1_024  # the same as a key

# The event index and queries. These limit a node's work and memory, and affect no result.
INDEX_LAG_EVENTS_MAX: Final = 65_536  # the index yields to writes until it lags this much
BACKLOG_COUNTED_MAX: Final = 10_000  # events of a group's backlog that are counted exactly
BACKLOG_SCANNED_BYTES_MAX: Final = 16 * 1024 * 1024  # of those outside the index
INDEX_RUN_TOPICS_MAX: Final = 1_024  # topics listed per index run; with more, wildcards scan
INDEX_RUN_TOPICS_BYTES_MAX: Final = 64 * 1024  # of that list
QUERY_TOPICS_MAX: Final = 64  # topics that a pattern is expanded to; beyond that it is not expanded
QUERY_EXAMINED_MAX: Final = 20_000  # events and index entries scanned for one page: about 30 ms
TRACE_EVENTS_MAX: Final = 10_000  # in one trace response
TRACE_EXAMINED_MAX: Final = 1_000_000  # scanned for it while the index is not built

INTEGER_MAX: Final = 2**63 - 1  # what SQLite stores; msgpack would carry one bit more

assert PARTITIONS_MAX & (PARTITIONS_MAX - 1) == 0, "the hash is masked, so a power of two"
assert PARTITIONS_DEFAULT <= PARTITIONS_MAX
assert SESSION_TTL_MS_MIN < SESSION_TTL_MS_MAX
assert READ_BYTES_MAX <= TAIL_BYTES_MAX, "a reader at the head is served from memory"
assert EXPIRE_MEMBERSHIPS_MAX >= 1
