"""The limits of the state machine, with their units, reasons and precedents.

These limits determine what `apply` accepts, so they are constants that all nodes with the same
entry version share. If a limit differed between two nodes, their states would diverge. A node can
be configured with lower limits for its clients (cluster/core/config/server_limits.py).
docs/reference/limits.md is generated from the comments: the first sentence above each group is its
heading.
"""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * 1024

# Keys and values. etcd: 1.5 MiB for a whole request; Consul: 512 KiB for a value, after base64.
KEY_BYTES_MAX: Final = 1 * KIB  # a key is stored in an index and in each of its events
VALUE_BYTES_MAX: Final = 3 * MIB // 2  # Kubernetes stores objects up to etcd's limit
OLDER_VALUE_BYTES_MAX: Final = 1 * MIB  # before entry version 10
# Larger than a value, because a batch of several large values is one request. etcd: 1.5 MiB.
REQUEST_BYTES_MAX: Final = 4 * MIB
TTL_MS_MAX: Final = 100 * 365 * 86_400_000  # 100 years; anything longer amounts to no expiry

# Batches and transactions. An operation is applied without yielding, and must not delay a
# heartbeat. Consul allowed 64 and later 128 operations, which users complained about for years;
# etcd allows 128 by default. The client port has a lower default (1000).
BATCH_OPERATIONS_MAX: Final = 10_000  # operations in a batch or in one branch of a transaction
TXN_COMPARES_MAX: Final = 10_000  # compares in a transaction
EXPIRED_KEYS_MAX: Final = 1_000  # keys removed by one kv.expire
EXPIRED_BYTES_MAX: Final = 16 * MIB  # their values; SQLite frees each page separately

# Leases. The keys of a lease are deleted in one operation, without yielding: about 60 ms with
# the longest keys and the largest values.
LEASE_TTL_MS_MIN: Final = 500  # the shortest TTL of a lease; the longest is that of a key
LEASES_MAX: Final = 100_000  # leases in a cluster
LEASE_KEYS_MAX: Final = 1_024  # keys of one lease; Kubernetes attaches up to 1,000
LEASE_BYTES_MAX: Final = 8 * MIB  # the values of its keys
LEASE_RENEW_IDS_MAX: Final = 1_000  # leases in one lease.renew

# Reads. A page is read without yielding to the event loop.
RANGE_ROWS_MAX: Final = 10_000  # rows in one page
RANGE_BYTES_MAX: Final = 4 * MIB  # keys and values of one page, unless its first row is larger
ETCD_GET_KEYS_MAX: Final = 32  # keys in one etcd.get
ETCD_GET_BYTES_MAX: Final = 256 * KIB  # its values, before the last
TXN_RESULT_BYTES_MAX: Final = 4 * MIB  # keys and values that the reads of one transaction return

# Reads in transactions. A row that is not cached takes about 6 microseconds, so they scan little
# more than a full page. Compares read stored values, which can be larger than the request.
TXN_ROWS_MAX: Final = 10_000  # rows that the reads of one transaction scan
TXN_EXPIRED_ROWS_MAX: Final = 200_000  # expired rows that the reads skip; about 40 ms
TXN_COMPARED_BYTES_MAX: Final = 64 * MIB  # stored values that its compares read

# Locks. One revocation or batch can hand over a thousand, and must not delay a heartbeat.
LOCK_NAME_BYTES_MAX: Final = 256  # the name of a lock, semaphore or election
LOCK_VALUE_BYTES_MAX: Final = 1 * KIB  # a holder's value, which is copied into its events
LOCK_DELAY_MS: Final = 2_500  # for a holder to stop after a revocation; above the largest margin
LOCK_HOLDERS_MAX: Final = 256  # of a semaphore; each handover counts them
LOCK_CONTENDER_BYTES: Final = 128 * KIB  # what its key counts as towards REPLACED_BYTES_MAX
LOCK_PAGE_ROWS_MAX: Final = 500  # holders and waiters, or names, in one response

# etcd transactions. Keys and bytes share one budget, which keeps a request below about 80 ms.
# A deleted key counts as 1, plus 1/8 per 32 bytes of its name, 1/4 per 250 bytes of its value (at
# most 1), 2 for a lease and 10 more in a lock. A returned key counts as 1, a scanned one as 3/8.
ETCD_TXN_LIST_MAX: Final = 128  # items in one list; nested lists get the remainder, as in etcd
ETCD_TXN_PARTS_MAX: Final = 1_000  # the same, in all of its nested lists
ETCD_DELETED_KEYS_MAX: Final = 10_000  # keys that one request deletes, weighted as above
ETCD_TXN_BYTES_MAX: Final = 16 * MIB  # values compared, overwritten or deleted; twice if sorted
ETCD_ENTRY_EVENT_BYTES_MAX: Final = 32 * MIB  # of an entry, before a kept value or deleted range
ETCD_SORTED_BYTES_MAX: Final = 64 * MIB  # of a range that is sorted by value, in memory
ETCD_URL_BYTES_MAX: Final = 1 * KIB  # the URL of a member's etcd port

# Key history.
HISTORY_AGE_MS_DEFAULT: Final = 86_400_000  # the default of `[etcd] history_max_age`
HISTORY_BYTES_DEFAULT: Final = 256 * MIB  # the default of `[etcd] history_max_bytes`
HISTORY_ROW_BYTES: Final = 80  # what a change counts as, besides its key and the replaced value
HISTORY_TRIMMED_ROWS_MAX: Final = 4_000  # changes deleted by one etcd.trim
HISTORY_TRIMMED_BYTES_MAX: Final = 8 * MIB  # their size, after the first
REVISION_RAISED_MAX: Final = 2**52  # for an import; JavaScript reads numbers below 2^53 exactly

# Publishing. HTTP servers usually allow 100 headers of 8 KiB.
PAYLOAD_BYTES_MAX: Final = 1 * MIB  # the payload of an event or job; NATS has the same default
CONTENT_TYPE_BYTES_MAX: Final = 256  # a media type with parameters
HEADERS_MAX: Final = 32  # headers of one event; HTTP servers: about 100
HEADER_NAME_BYTES_MAX: Final = 256  # size of a header name
HEADER_VALUE_BYTES_MAX: Final = 4 * KIB  # size of a header value
PUBLISH_BATCH_EVENTS_MAX: Final = BATCH_OPERATIONS_MAX  # events in one atomic batch; NATS: 1,000
SERIES_CALLS_MAX: Final = 128  # puts or publishes that one client sends as one operation
SERIES_BYTES_MAX: Final = 16 * KIB  # their arguments; small, so that clients can share a log entry

# Event metadata. The origin of an operation is stored in each of its events.
ACTOR_BYTES_MAX: Final = 256  # a certificate subject; a common name has at most 64 characters
TRACE_TEXT_BYTES_MAX: Final = 1 * KIB  # 256 characters; a W3C traceparent has 55

# Client sessions. They define the retry window. Kafka's idempotent producer remembers 5 batches
# for a day, and NATS remembers message ids for 2 minutes.
SESSION_IDLE_MS: Final = 600_000  # time without a request, on the elapsed clock
SESSION_TOUCH_MS: Final = 60_000  # resolution of the last-request time; adds to the above
SESSIONS_MAX: Final = 100_000  # a session without results is one row of about 30 bytes
SESSIONS_EXPIRED_MAX: Final = 64  # sessions removed by one session.expire
SESSION_RESULTS_MIN: Final = 512  # results stored per session, if they fit SESSION_BYTES_MAX
SESSION_RESULTS_SLACK: Final = 128  # extra results kept before trimming, to batch deletes
SESSION_BYTES_MAX: Final = 256 * KIB  # stored results per session; the newest entry always stays
# Larger results are not stored, and a retry reports that. Only transaction reads produce them.
SESSION_RESULT_BYTES_MAX: Final = 16 * KIB
SESSION_GAPS_MAX: Final = 128  # gaps in request numbers; with more, the oldest are abandoned
SESSION_WINDOWS_MAX: Final = 10_000  # sessions cached in memory, about 500 bytes each

# Idempotency keys. Their window and their total size are settings of the client port.
IDEMPOTENCY_KEY_BYTES_MAX: Final = 256  # as for a message id; only a digest is stored
IDEMPOTENCY_RECORD_BYTES: Final = 128  # what a key counts as, besides its result
IDEMPOTENCY_EXPIRED_MAX: Final = 500  # keys removed by one idempotency.expire
IDEMPOTENCY_EXPIRED_BYTES_MAX: Final = 8 * MIB  # their size, before the last

# Access control. Every node keeps all of this state in memory and reloads it after each change.
TOKENS_MAX: Final = 25_000  # tokens and certificate entries: enough for each webhook's owner
TOKENS_KEPT_MS: Final = 30 * 86_400_000  # an expired or revoked token stays listed, for diagnosis
TOKENS_EXPIRED_MAX: Final = 64  # tokens expired or deleted by one access.expire
ROLES_MAX: Final = 100  # roles, not counting the built-in ones
REVOCATIONS_MAX: Final = 100_000  # revoked certificates, which are looked up on disk
GRANTS_MAX: Final = 100  # grants plus roles of one token, or grants of one role
GRANTS_BYTES_MAX: Final = 8 * KIB  # total size of those grants
QUOTA_OVERHEAD_BYTES: Final = 128  # charged for each write, for its rows and index entries

# Disk space.
USAGE_ROWS_MAX: Final = 1_000  # prefixes or topics in a result
USAGE_GROUPS_MAX: Final = 2_000  # prefixes or topics that a scan keeps in memory
USAGE_SCANS_MAX: Final = 8  # in progress on one node
USAGE_TIMEOUT_MS: Final = 600_000  # for one scan
DEFRAG_BACKLOG_BYTES_MAX: Final = 1 << 30  # writes buffered during the copy; with more it fails

# Erasure. A slice is applied without yielding, and must not delay a heartbeat.
ERASURES_RUNNING_MAX: Final = 100  # they run one after another
ERASURES_KEPT_MAX: Final = 1_000  # records of erasures, including the running ones
ERASURE_SLICE_COST_MAX: Final = 10_000  # estimated microseconds of one slice
ERASURE_WATCH_MS: Final = 1_000  # how long `erasure.watch` waits at most
ERASURE_LEFTOVERS_MAX: Final = 20  # files that one node reports as not purged

# SQL outbox. The relay and the inbox apply these, not the nodes.
OUTBOX_ROW_BYTES_MAX: Final = 10 * MIB  # the largest value, with every byte escaped in JSON
OUTBOX_SCAN_ROWS_MAX: Final = 9_990  # rows that one query reads: ten batches
OUTBOX_BATCH_ROWS_MAX: Final = 999  # rows in one transaction of the cluster, beside their receipt
OUTBOX_BATCH_BYTES_MAX: Final = 512 * KIB  # their size, unless a single row is larger
OUTBOX_POSTPONED_KEYS_MAX: Final = 100_000  # keys of postponed rows; then all rows with a key wait
OUTBOX_ERROR_BYTES_MAX: Final = 500  # the reason in a refused row; a longer one is shortened
INBOX_ID_BYTES_MAX: Final = 512  # an id that the inbox records

# Internal limits.
DIGESTS_MAX: Final = 4_096  # entry digests that a node keeps to compare with its peers
INTEGER_MAX: Final = 2**63 - 1  # SQLite's maximum; msgpack allows one more bit
CLOCK_MS_MAX: Final = 2**62  # for an entry's clocks, so that deadlines stay below INTEGER_MAX

assert KEY_BYTES_MAX + VALUE_BYTES_MAX < REQUEST_BYTES_MAX, "the largest put must fit in a request"
assert KEY_BYTES_MAX + VALUE_BYTES_MAX < RANGE_BYTES_MAX <= TXN_RESULT_BYTES_MAX
assert PAYLOAD_BYTES_MAX + HEADERS_MAX * (HEADER_NAME_BYTES_MAX + HEADER_VALUE_BYTES_MAX) < (
    REQUEST_BYTES_MAX
), "a largest publish is one request"
assert CLOCK_MS_MAX + max(TTL_MS_MAX, SESSION_IDLE_MS + SESSION_TOUCH_MS) <= INTEGER_MAX
assert SESSION_TOUCH_MS < SESSION_IDLE_MS
assert SESSION_RESULT_BYTES_MAX < SESSION_BYTES_MAX

# The transactions of hooks, jobs and steps.
TRANSACTION_READS_MAX: Final = 1_000  # keys and ranges that one attempt reads through its store
OLDER_TRANSACTION_READS_MAX: Final = 100  # before entry version 14
TRANSACTION_RANGE_KEYS_MAX: Final = 10_000  # keys in all of its ranges and counts
TRANSACTION_RANGE_BYTES_MAX: Final = 4 * MIB  # the values in those ranges
TRANSACTION_RANGE_KEY_BYTES: Final = 3 * KIB // 2  # what each counts as towards REPLACED_BYTES_MAX
TRANSACTION_EXPIRED_KEYS_MAX: Final = 1_000  # expired keys that its commit skips, or it runs again
RESERVATION_MS_MAX: Final = 60_000  # for which a transaction reserves its keys after a conflict
RESERVED_RANGES_MAX: Final = 256  # at one time; each write of a transaction is compared with them
RESERVATION_COOLDOWN_MS_MAX: Final = 600_000  # after a function has reserved a key in vain
WRITE_DELAY_CONFLICTS: Final = 3  # of a transaction, after which other writes to its keys wait
WRITE_DELAY_MS_MAX: Final = 2_000  # for which they wait; a client leaves a node silent for 2.5 s

# Loops of handlers. Apply depends on these.
LOOP_DEPTH_MIN: Final = 4  # earlier changes of a key among a write's causes, for it to be counted
LOOP_WRITES_MAX: Final = 256  # such writes after one change that each lead to two more
HANDLER_LOOP_WRITES_MAX: Final = 512  # the same on any keys and topics, with a raised `max_hops`
