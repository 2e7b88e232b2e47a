// Generated from the OpenAPI document by `./dev docs --generate`. Do not edit.

/** An integer. In a response, it is a bigint only if a number cannot hold it exactly. */
export type Integer = number | bigint;

/** The attempts that ended in 10 seconds. A conflict is not a failure. */
export type ActivityInterval = { start_ms: Integer; attempts: Integer; failures: Integer; conflicts: Integer; duration_ms_total: Integer; duration_ms_max: Integer };
/** What triggers what, according to the definitions and a window of the newest events. */
export type ApplicationMap = { nodes: Array<MapNode>; edges: Array<MapEdge>; events: Integer; from_ms: Integer | null; omitted: Integer; mermaid: string };
/** A finished attempt of a handler. */
export type Attempt = { revision: Integer; events: Integer; revisions: Array<Integer>; key?: string | null; attempt: Integer; started_ms: Integer; duration_ms: Integer; outcome: string; error: string | null; output: string; function?: string; node?: string; call?: CallSummary };
/** The backups of a node. */
export type BackupStatus = { age_ms: Integer | null; interval_ms: Integer | null };
/** The number and size of all selected keys or events, and their largest groups. */
export type Breakdown = { count: Integer; bytes: Integer; largest: Array<UsageGroup> };
/** How a call has ended. It is `unknown` for an old call, or without the grants. */
export type CallSummary = { status: "call_expired" | "call_failed" | "declined" | "invalid_payload" | "returned" | "unknown"; text: string | null };
export type Called = { result: unknown; result_encoding?: "base64" | "utf-8" };
/** The workflow run that has made a call. It needs `jobs.read`. */
export type CallingRun = { queue: string; name: string; id: Integer };
/** A certificate that a node has loaded. */
export type Certificate = { name: string; serial: string; key_id: string; expires_ms: Integer };
/** The role of certificates that have no entry of their own. */
export type CertificateRole = { role: string; is_admin: boolean };
/** The certificates in use at one node. Without TLS there are none. */
export type CertificateStatus = { node: string; certificate: Certificate | null; issuer: string | null; authorities: Array<Certificate>; problem: string | null; clients: Array<ClientCertificate> };
/** A child of a run. Its outcome stays in the journal after its job is deleted. */
export type Child = { id: Integer; queue: string; name: string; state: "cancelled" | "completed" | "dead" | "held" | "ready" | "running" | "scheduled"; result: string | null; error: string | null; submitted_ms?: Integer | null; started_ms?: Integer | null; ended_ms?: Integer | null; result_encoding?: "base64" | "utf-8" };
/** The progress of an entry's children. */
export type ChildCounts = { total: Integer; started: Integer; completed: Integer; failed: Integer };
/** The certificate of a connected client. */
export type ClientCertificate = { name: string; key_id: string; issuer: string };
export type Compare = [string, "create_revision" | "exists" | "lock" | "mod_revision" | "value" | "version", "!=" | "<" | "<=" | "=" | ">" | ">=", Integer | boolean | { value: string; value_encoding: "base64" | "utf-8" }];
/** The number of a competing group's events in each state. */
export type CompetingState = { cursor: Integer; in_flight: Integer; waiting: Integer; dying: Integer; held: Integer; leases: Array<MemberLeases> };
/** A comparison of a key's revision or value. With neither, the key must not exist. Instead of a key, `lock` and `token` require that this fencing token holds the lock. */
export type Condition = { key?: string; lock?: string; token?: Integer; revision?: Integer; value?: string; value_encoding?: "base64" | "utf-8" };
export type Contender = { key: string; token: Integer; lease: string; is_holder: boolean; kind: string | null; limit: Integer; actor: string | null; value?: string; value_encoding?: "base64" | "utf-8" };
export type Contenders = { contenders: Array<Contender>; after: Integer | null; revision: Integer };
/** A new token with its secret. */
export type CreatedToken = { name: string; kind: "certificate" | "token"; state: "expired" | "revoked" | "valid"; grants: Array<string>; roles: Array<string>; creator: string | null; created_ms: Integer; expires_ms: Integer | null; ended_ms: Integer | null; old_secret_until_ms: Integer | null; quota_bytes: Integer | null; used_bytes: Integer | null; quota_reset_ms: Integer | null; token: string | null; is_first: boolean };
/** A new webhook with its secret, which is shown only once. */
export type CreatedWebhook = { webhook: string; owner: string | null; version: Integer; url: string; events: string; definition: WebhookDefinition; secrets: { [name: string]: Array<Integer | null> }; is_verified: boolean | null; enabled: boolean; disabled_reason: string | null; abandoned: boolean; gap: Gap | null; pause?: Pause; dead_letters: Integer; failures?: Integer; last: Delivery | null; created_ms: Integer; actor: string | null; problem: string | null; warning: string | null; secret: string; public_key: string | null };
/** A dead letter. The fields of its event are null if the event is no longer stored. */
export type DeadLetter = { revision: Integer; partition: Integer; attempts: Integer; wall_ms: Integer; error: string; original_revision: Integer | null; topic: string | null; key: string | null; redrives: Integer | null; edited: boolean | null; event_wall_ms: Integer | null; size_bytes: Integer | null; superseded: boolean };
/** A dead letter with its failed attempts and its event. */
export type DeadLetterDetails = { revision: Integer; partition: Integer; attempts: Integer; wall_ms: Integer; error: string; original_revision: Integer | null; topic: string | null; key: string | null; redrives: Integer | null; edited: boolean | null; event_wall_ms: Integer | null; size_bytes: Integer | null; superseded: boolean; group: string; failures: Array<FailedAttempt>; event: Event | null };
/** The current or last defragmentation of a node since it started. */
export type Defragmentation = { node: string; state: "done" | "failed" | "idle" | "running"; error: string | null; copied_bytes: Integer; total_bytes: Integer; before_bytes: Integer; after_bytes: Integer };
export type Deleted = { revision: Integer | null; existed: boolean };
/** One delivery attempt. */
export type Delivery = { url?: string; id?: string; bytes?: Integer; events?: Integer; status?: Integer; headers?: { [name: string]: string }; number: Integer; revision: Integer; attempt: Integer; started_ms: Integer; duration_ms: Integer; node?: string; outcome?: string; error?: string | null; topic?: string; next_retry_ms?: Integer };
/** The result of one health check, with its runbook. */
export type DescribedFinding = { check: string; level: "ok" | "problem" | "warning"; detail: string; remedy: string; runbook: string };
export type Effect = [string, Array<unknown>];
/** An erasure. */
export type Erasure = { id: Integer; kind: "delayed" | "event" | "key"; target: Integer | string; actor: string | null; wall_ms: Integer; state: "done" | "purging" | "scanning"; scanned_revision: Integer; events: Integer; copies: Integer; current_value_kept: boolean; nodes: Array<ErasureOnNode> };
/** The progress of an erasure on one member. */
export type ErasureOnNode = { node: string; state: "blocked" | "done" | "pending" | "unreachable"; detail: string };
/** An event of the log. */
export type Event = { revision: Integer; topic: string; key: string | null; time_ms: Integer; actor: string | null; correlation_id: Integer | string | null; causation_id: Integer | string | null; traceparent: string | null; data: { [name: string]: unknown } };
export type EventPage = { events: Array<Event>; next: Integer; newest: Integer };
export type EventStages = { nodes_asked: Integer; nodes_answered: Integer; handlers: Array<HandlerStage>; source?: string };
/** A failed attempt at an event or a job. */
export type FailedAttempt = { number: Integer; started_ms: Integer | null; ended_ms: Integer; error: string; log: string };
/** A key that a hook on keys retries. It names its group if the handler has several. */
export type FailingKey = { group?: string; key: string | null; failures: Integer; error: string | null };
export type Fetched = { events: Array<Gone | Leased>; waited_ms?: Integer; lease_ms?: Integer; lost?: Integer };
export type Found = { events: Array<Event>; cursor: Integer | null; newest: Integer };
/** Revisions in which retention has deleted events that a disabled webhook had not received. */
export type Gap = { from_revision: Integer; to_revision: Integer };
export type GatewayHealth = { faults: Integer };
/** The gateway that a node runs. */
export type GatewayStatus = { url: string; problem: string | null; process: Integer | null };
/** A leased event that retention has removed. Acknowledge it. */
export type Gone = { receipt: string; attempt: Integer; gone: boolean };
/** A consumer group. */
export type Group = { name: string; pattern: string; version: Integer; mode: "competing" | "jobs" | "partitioned"; settings: GroupSettings; paused: boolean; held: boolean; token: Integer; completed: Integer; dead: Integer; dead_held: Integer; lost: Integer; lost_steady_ms: Integer | null; members: Array<GroupMember>; partitions: Array<Partition>; competing: CompetingState | null; lag: Integer };
/** A consumer group at one revision. */
export type GroupDetails = { name: string; pattern: string; version: Integer; mode: "competing" | "jobs" | "partitioned"; settings: GroupSettings; paused: boolean; held: boolean; token: Integer; completed: Integer; dead: Integer; dead_held: Integer; lost: Integer; lost_steady_ms: Integer | null; members: Array<GroupMember>; partitions: Array<Partition>; competing: CompetingState | null; lag: Integer; revision: Integer; tells_failures: boolean };
/** A function of a `HookGroup`. */
export type GroupFunction = { function: string; pattern: string };
/** A member of a consumer group. */
export type GroupMember = { member: string; ttl_ms: Integer; deadline_elapsed_ms: Integer };
/** The active options that apply in a group's mode. */
export type GroupSettings = { protected?: boolean; cooldown_ms?: Integer; lease_ms?: Integer; max_deliveries?: Integer; backoff_ms?: Array<Integer>; max_in_flight?: Integer; ordered?: boolean; mode: "competing" | "jobs" | "partitioned" };
/** The state of a handler. */
export type Handler = { handler: string; pattern: string; queue: string | null; type: string; scope: string; version: Integer; filter: string | null; state: "disabled" | "disabled, paused" | "enabled" | "paused" | "removed"; defined_here: boolean; enabled: boolean; disabled_reason: string | null; registered: boolean; removed: boolean; on_demand: boolean; members: Integer; node_names: Array<string>; partitions_here: Integer; lag: Integer; completed: Integer; dead_letters_ever: Integer; dead_letters_held: Integer; problem: string | null; hazards?: Array<Hazard>; long_waits?: Array<LongWait>; pause?: Pause; stalled_ms?: Integer; stuck_timers?: Integer; renamed_to?: string; resync_warning?: string; owner?: string; workers?: Array<string>; key_prefixes?: Array<string>; job_queue?: string; nodes: Array<string>; dead_letters: Integer };
/** A dead letter of a handler. It names its group if that is one of several, or a queue. */
export type HandlerDeadLetter = { revision: Integer; partition: Integer; attempts: Integer; wall_ms: Integer; error: string; group?: string };
/** A handler with its configuration, partitions and dead letters. */
export type HandlerDetails = { handler: string; pattern: string; queue: string | null; type: string; scope: string; version: Integer; filter: string | null; state: "disabled" | "disabled, paused" | "enabled" | "paused" | "removed"; defined_here: boolean; enabled: boolean; disabled_reason: string | null; registered: boolean; removed: boolean; on_demand: boolean; members: Integer; node_names: Array<string>; partitions_here: Integer; lag: Integer; completed: Integer; dead_letters_ever: Integer; dead_letters_held: Integer; problem: string | null; hazards?: Array<Hazard>; long_waits?: Array<LongWait>; pause?: Pause; stalled_ms?: Integer; stuck_timers?: Integer; renamed_to?: string; resync_warning?: string; owner?: string; workers?: Array<string>; key_prefixes?: Array<string>; job_queue?: string; definition: { [name: string]: unknown }; local: { [name: string]: unknown } | null; nodes: Array<HandlerNode>; groups: Array<string>; partitions: Array<HandlerPartition>; member_names: Array<string>; stuck?: Array<StuckReport>; key_progress?: Array<KeyProgress>; failing_keys?: Array<FailingKey>; warnings?: Array<string>; functions?: Array<GroupFunction>; letters: Array<HandlerDeadLetter>; dead_letters: Array<HandlerDeadLetter>; node_metrics: { [name: string]: Array<[Integer | null, Integer]> | Integer } | null; process?: string; process_reason?: string; loop?: string | null; loop_reason?: string };
export type HandlerHistory = { nodes_asked: Integer; nodes_answered: Integer; handler: string; attempts: Array<Attempt>; interval_ms: Integer; activity: Array<ActivityInterval> };
/** A node that has registered a handler. */
export type HandlerNode = { node: string; same_policy: boolean; problem: string | null };
/** A partition of a handler. It names its group if the handler has several. */
export type HandlerPartition = { partition: Integer; owner: string | null; token: Integer; next_owner: string | null; floor: Integer; group?: string };
/** Whether an event matches a handler, and how far it has been processed. */
export type HandlerStage = { handler: string; function?: string; group: string | null; decision: string; clauses: Array<[string, boolean | string | null]>; stage: string; because: string | null; attempts: Array<Attempt>; node: string; owner: string | null; partition?: Integer | null; attempt?: Integer | null; due_in_ms?: Integer | null; coalesced?: Integer; stood_for_by?: Integer | null; batch?: Integer | null; call?: CallSummary };
/** What one handler has done with an event. */
export type Handling = { handler: string; function: string | null; state: "dead_letter" | "done" | "ended" | "pending" | "retry" | "skipped"; error: string | null; writes: Array<StoryEvent>; call?: CallSummary };
/** Something that a function was seen to do, and that can give wrong data. */
export type Hazard = { function: string; kind: string; message: string; last_seen_ms: Integer };
export type Health = { nodes: Array<ReachableNode | UnreachableNode>; findings: Array<DescribedFinding>; gateway: GatewayHealth };
/** The caller, and its grants including those of its roles. */
export type Identity = { principal: string; grants: Array<string> };
export type Incremented = { value: Integer; revision: Integer };
/** A job, without its content. */
export type Job = { queue: string; id: Integer; name: string; state: "cancelled" | "completed" | "dead" | "held" | "ready" | "running" | "scheduled"; priority: "critical" | "high" | "low" | "normal" | Integer; size_bytes: Integer; attempt: Integer; losses: Integer; is_cancelling: boolean; tenant: string | null; order_key: string | null; limit_key: string | null; limit_jobs: Integer | null; held_by: string | null; waits_for?: string; unique_key: string | null; submitted_ms: Integer; started_ms: Integer | null; ended_ms: Integer | null; due_ms: Integer | null; forgotten_ms: Integer | null; is_trimmed?: boolean; is_run?: boolean; payload_preview?: string | null };
/** The options that can be changed while a job waits. */
export type JobChanges = { priority?: "critical" | "high" | "low" | "normal" | Integer | null; delay_ms?: Integer | null };
/** The number of matching jobs with one queue and state. */
export type JobCount = { queue: string; state: "cancelled" | "completed" | "dead" | "held" | "ready" | "running" | "scheduled"; jobs: Integer };
/** The options that a job gets from its definition. */
export type JobDefaults = { priority?: "critical" | "high" | "low" | "normal" | Integer | null; delay_ms?: Integer | null; timeout_ms?: Integer | null; max_attempts?: Integer | null; backoff_ms?: Array<Integer> | null; backoff_max_ms?: Integer | null; max_age_ms?: Integer | null; expires_ms?: Integer | null; rate_jobs?: Integer | null; rate_ms?: Integer | null; at_ms?: Integer | null; deadline_ms?: Integer | null; key?: string | null; concurrency_key?: string | null; concurrency?: Integer | null; tenant?: string | null; rate_key?: string | null; debounce_ms?: Integer | null; debounce_max_ms?: Integer | null; unique_key?: string | null; unique_ms?: Integer | null; if_exists?: "cancel" | "refuse" | "replace" | "reschedule" | "return" | null; tags?: Array<string>; unique?: boolean; keep_ms?: Integer };
/** The registered options for the jobs with a name. */
export type JobDefinition = { name: string; owner: string; is_running: boolean; options: JobDefaults };
/** A job with its content, progress and result. */
export type JobDetails = { queue: string; id: Integer; name: string; state: "cancelled" | "completed" | "dead" | "held" | "ready" | "running" | "scheduled"; priority: "critical" | "high" | "low" | "normal" | Integer; size_bytes: Integer; attempt: Integer; losses: Integer; is_cancelling: boolean; tenant: string | null; order_key: string | null; limit_key: string | null; limit_jobs: Integer | null; held_by: string | null; waits_for?: string; unique_key: string | null; submitted_ms: Integer; started_ms: Integer | null; ended_ms: Integer | null; due_ms: Integer | null; forgotten_ms: Integer | null; is_trimmed?: boolean; is_run?: boolean; payload_preview?: string | null; tags: Array<string>; payload: string; content_type: string | null; headers: { [name: string]: string } | null; policy: JobPolicy; progress: Integer | null; log: string; result: string | null; failures: Array<FailedAttempt>; stuck?: StuckReport; payload_encoding?: "base64" | "utf-8"; result_encoding?: "base64" | "utf-8" };
/** Options of a job. */
export type JobOptions = { priority?: "critical" | "high" | "low" | "normal" | Integer | null; delay_ms?: Integer | null; timeout_ms?: Integer | null; max_attempts?: Integer | null; backoff_ms?: Array<Integer> | null; backoff_max_ms?: Integer | null; max_age_ms?: Integer | null; expires_ms?: Integer | null; rate_jobs?: Integer | null; rate_ms?: Integer | null; at_ms?: Integer | null; deadline_ms?: Integer | null; key?: string | null; concurrency_key?: string | null; concurrency?: Integer | null; tenant?: string | null; rate_key?: string | null; debounce_ms?: Integer | null; debounce_max_ms?: Integer | null; unique_key?: string | null; unique_ms?: Integer | null; if_exists?: "cancel" | "refuse" | "replace" | "reschedule" | "return" | null; tags?: Array<string> | null };
/** The outcome of a finished job. */
export type JobOutcome = { state: "cancelled" | "completed" | "dead" | "held" | "ready" | "running" | "scheduled"; result: string | null; error: string | null; result_encoding?: "base64" | "utf-8" };
/** The time limits, the retry options and the rate of a job. */
export type JobPolicy = { timeout_ms?: Integer | null; max_attempts?: Integer | null; backoff_ms?: Array<Integer> | null; backoff_max_ms?: Integer | null; max_age_ms?: Integer | null; expires_ms?: Integer | null; rate_jobs?: Integer | null; rate_ms?: Integer | null };
export type JobTicket = { after: Integer; ends_after: Integer; ticket: string; expires_ms: Integer; id: Integer };
export type JobsCancelled = { cancelled: Integer; unchanged?: { [name: string]: Array<Integer> }; continuing?: Orphans; cancelled_children?: Orphans };
export type JobsRetried = { retried: Integer; unchanged?: { [name: string]: Array<Integer> }; needs_force?: Array<Integer>; paused_queues?: Array<string> };
/** One operation, such as `{"put": {"key": "a", "value": "1"}}`. */
export type JsonEffect = { put?: { key: string; value: unknown; value_encoding?: "base64" | "utf-8" | null; ttl_ms?: Integer | null; expected_revision?: Integer | null; lease?: string | null; keep_ttl?: boolean | null }; delete?: { key: string; expected_revision?: Integer | null }; increment?: { key: string; amount?: Integer | null; ttl_ms?: Integer | null; lease?: string | null }; batch?: { items: Array<Array<unknown>> }; txn?: { compares: Array<Compare>; success: Array<Array<unknown>>; failure?: Array<Array<unknown>> | null; traceparents?: Array<string | null> | null }; "kv.check"?: { reads: Array<KeyRead>; reserve_ms?: Integer | null; read_only?: Array<Integer> | null }; publish?: { topic: string; key?: string | null; payload: unknown; payload_encoding?: "base64" | "utf-8" | null; content_type?: string | null; headers?: { [name: string]: string } | null; options?: PublishOptions | null }; publish_batch?: { items: Array<NewEvent> }; publish_later?: { topic: string; key?: string | null; payload: unknown; payload_encoding?: "base64" | "utf-8" | null; content_type?: string | null; headers?: { [name: string]: string } | null; options?: PublishOptions | null; delay_ms?: Integer | null; at_wall_ms?: Integer | null }; "delayed.cancel"?: { id: Integer }; emit?: { topic: string; key: string | null; payload: unknown; payload_encoding?: "base64" | "utf-8" | null; content_type: string | null; headers: { [name: string]: string } | null; options: PublishOptions | null; timeout_ms: Integer }; respond?: { id: Integer; payload: unknown; payload_encoding?: "base64" | "utf-8" | null; content_type?: string | null; headers?: { [name: string]: string } | null }; "job.submit"?: { queue: string; name: string; payload: unknown; payload_encoding?: "base64" | "utf-8" | null; content_type?: string | null; headers?: { [name: string]: string } | null; options?: JobOptions | null }; "job.cancel"?: { queue: string; ids: Array<Integer>; grace_ms?: Integer | null; children?: boolean | null }; "workflow.signal"?: { queue: string; name: string; payload: unknown; payload_encoding?: "base64" | "utf-8" | null; content_type: string | null; headers: { [name: string]: string } | null; run: Integer | string; optional?: boolean | null } };
/** A key. The value is omitted if only keys were requested. */
export type Key = { key: string; value?: string; revision: Integer; create_revision: Integer; version: Integer; expires_ms: Integer | null; lease: string | null; value_encoding?: "base64" | "utf-8" };
/** How far a group of a hook on keys has got. `remaining` and `failing` stop at 100,000. */
export type KeyProgress = { group: string; pass_number: Integer; is_listing: boolean; listed: Integer; remaining: Integer; failing: Integer; is_resetting: boolean; needs_resync: string | null };
export type KeyRead = [string, Integer | RangeRead | { value: string; value_encoding: "base64" | "utf-8" } | null];
export type Keys = { keys: Array<Key>; more: boolean; revision: Integer };
export type LeaseGranted = { id: string; ttl_ms: Integer };
export type LeaseListed = { id: string; ttl_ms: Integer; remaining_ms: Integer; owner: string | null; key_count: Integer };
export type LeaseRenewed = { id: string };
export type LeaseWithKeys = { id: string; ttl_ms: Integer; remaining_ms: Integer; owner: string | null; key_count: Integer; keys: Array<string> };
/** A leased event or job. */
export type Leased = { receipt: string; attempt: Integer; revision: Integer; topic: string; key: string | null; time_ms: Integer; actor: string | null; correlation_id: Integer | string | null; causation_id: Integer | string | null; traceparent: string | null; data: { [name: string]: unknown } };
export type Leases = { leases: Array<LeaseListed>; more: boolean };
export type LeasesRenewed = { gone: Array<string> };
export type LockHolder = { key: string; token: Integer; lease: string };
/** The options of `lock.acquire`. */
export type LockOptions = { kind?: "election" | "lock" | "semaphore"; limit?: Integer; wait?: boolean };
/** The keys that have waited long for one reason, or a limit that keeps events unread. */
export type LongWait = { reason: string; keys: Integer; revision: Integer | null; node: string; message: string };
/** An input or an output of a hook, a queue or a workflow. */
export type MapEdge = { count: Integer; rate: number; source: string; target: string; kind: "call" | "change" | "event" | "job" | "publish" | "signal" | "start" | "submit" | "timer" | "write" };
/** A topic or pattern, a key prefix, a hook or its function, a queue, workflow or signal. */
export type MapNode = { count: Integer; rate: number; id: string; kind: "hook" | "keys" | "queue" | "signal" | "topic" | "workflow"; name: string; handler: string | null; lag: Integer; dead_letters: Integer; state: string | null; problem: string | null };
export type Member = [string, string, string, string];
/** The leader's view of the members. */
export type MemberHealth = { ok_to_stop: boolean; reason: string; failure_tolerance: Integer; quorum: Integer; leader: string; entry_version: Integer; members: Array<MemberState>; waiting: Array<string> };
/** The events that are leased to one member, and their earliest deadline. */
export type MemberLeases = { member: string; events: Integer; deadline_elapsed_ms: Integer };
/** The health of one member. */
export type MemberState = { name: string; role: string; address: string; state: "healthy" | "lagging" | "snapshot" | "stopping" | "unreachable"; silent_ms: Integer | null; lag_entries: Integer; snapshot_percent: Integer | null; entry_version_max: Integer | null; held_entry_version: Integer | null };
export type NewEvent = [string, string | null, { value: string; value_encoding: "base64" | "utf-8" }, (string | null)?, ({ [name: string]: string } | null)?, (PublishOptions | null)?];
/** An operation that a rule objected to. */
export type Objection = { operation: string; about: string | null; reason: string; time_ms: Integer };
/** An unfinished job whose parent is dead. */
export type Orphan = { id: Integer; queue: string; name: string; parent: Integer };
/** The work that continues below dead runs. */
export type Orphans = { jobs: Array<Orphan>; calls_of: Array<Integer>; more: boolean };
/** The position of a job's output in the event log. */
export type OutputPosition = { after: Integer; ends_after: Integer };
/** A partition of a consumer group. */
export type Partition = { partition: Integer; owner: string | null; token: Integer; next_owner: string | null; floor: Integer };
/** The pause of a circuit breaker. If several nodes have one, that which ends last. */
export type Pause = { cause: "failures" | "requested"; until_ms: Integer; nodes: Array<string>; message: string };
/** The leader's view of a follower. */
export type PeerProgress = { match: Integer; connected: boolean; snapshot: boolean };
/** An error as in RFC 9457. The error reference lists the further fields of each `kind`. */
export type Problem = { status: Integer; title: string; detail: string; kind?: string; code?: string; outcome: "did not happen" | "unknown" };
/** Options of a published event. */
export type PublishOptions = { message_id?: string | null; expected_last_revision?: Integer | null; schema_version?: string | null };
/** The revision of the event, or the id of a delayed event. */
export type Published = { revision?: Integer; id?: Integer };
/** A queue, with the number of its jobs in each state. */
export type Queue = { queue: string; paused: boolean; workers: Integer; waiting: Integer; running: Integer; dead: Integer; ended: Integer; claimed: Integer; bytes: Integer; options: QueueOptions };
/** The recent activity of a queue. */
export type QueueHistory = { interval_ms: Integer; intervals: Array<QueueInterval> };
/** The attempts of a queue in one interval. */
export type QueueInterval = { start_ms: Integer; completed: Integer; failed: Integer; longest_wait_ms: Integer };
/** Returned instead of a queue that was changed but could not be read. */
export type QueueName = { queue: string };
/** Options of a queue. Null restores the default. */
export type QueueOptions = { lease_ms?: Integer | null; max_attempts?: Integer | null; backoff_ms?: Array<Integer> | null; backoff_max_ms?: Integer | null; concurrency?: Integer | null; keep_ms?: Integer | null; losses_max?: Integer | null; rate_jobs?: Integer | null; rate_ms?: Integer | null };
export type RangeRead = [string, Integer, Integer | null, { value: string; value_encoding: "base64" | "utf-8" }];
export type ReachableNode = { node: string; uid: string; version: string; entry_version: Integer; held_entry_version: Integer | null; cluster_id: string; cluster_name: string; role: string; leader: string | null; term: Integer; commit_index: Integer; applied_index: Integer; log_first_index: Integer; revision: Integer; digest: string; wall_ms: Integer; time_zone_data: string | null; elapsed_ms: Integer; members: Array<Member>; client_addresses: { [name: string]: string | null }; peers: { [name: string]: PeerProgress }; gateway: GatewayStatus | null; etcd?: GatewayStatus | null; problem: string | null; scan?: string | null; paused?: boolean; backup?: BackupStatus; failed_attempts?: Integer; recent_failures?: Integer; endpoint: string };
/** The request of a delivery, without a signature. For a batch, it has only the newest event. */
export type RebuiltRequest = { headers: { [name: string]: string }; body: string; body_encoding?: "base64"; bytes: Integer; is_truncated: boolean };
/** The number of dead letters that are sent again. */
export type Recovered = { webhook: string; recovered: Integer; superseded: Integer };
/** A dead letter that was delivered again, or left because it is superseded. */
export type RedriveResult = { revision: Integer; redriven_as: Integer | null; superseded?: boolean };
export type Refused = { revision: Integer; code: string; detail: string | null };
export type Released = { released: boolean };
/** A running or recently finished replay. */
export type Replay = { group: string; id: Integer; from_revision: Integer; to_revision: Integer; pattern: string | null; key: string | null; rate_per_s: Integer | null; state: "cancelled" | "done" | "running"; next_revision: Integer; emitted: Integer; wall_ms: Integer; actor: string | null };
/** Options of a replay. */
export type ReplayOptions = { pattern?: string | null; key?: string | null; rate_per_s?: Integer | null };
export type Replied = { id: Integer; reply: Reply | null };
export type Reply = { payload: string; content_type: string | null; headers: { [name: string]: string }; actor: string | null; time_ms: Integer; payload_encoding?: "base64" | "utf-8" };
/** An event that is sent again. */
export type Resent = { from: "dead letters" | "log"; webhook: string; revision: Integer };
/** A revoked certificate. */
export type Revocation = { key_id: string; name: string; revoked_by: string | null; revoked_ms: Integer };
/** A named list of grants. */
export type Role = { name: string; grants: Array<string>; built_in: boolean };
/** A token with its new secret. */
export type RotatedToken = { name: string; kind: "certificate" | "token"; state: "expired" | "revoked" | "valid"; grants: Array<string>; roles: Array<string>; creator: string | null; created_ms: Integer; expires_ms: Integer | null; ended_ms: Integer | null; old_secret_until_ms: Integer | null; quota_bytes: Integer | null; used_bytes: Integer | null; quota_reset_ms: Integer | null; token: string | null };
/** A webhook with its new secret, which is shown only once. */
export type RotatedWebhook = { webhook: string; owner: string | null; version: Integer; url: string; events: string; definition: WebhookDefinition; secrets: { [name: string]: Array<Integer | null> }; is_verified: boolean | null; enabled: boolean; disabled_reason: string | null; abandoned: boolean; gap: Gap | null; pause?: Pause; dead_letters: Integer; failures?: Integer; last: Delivery | null; created_ms: Integer; actor: string | null; secret: string; public_key: string | null };
/** An entry's last call to a hook. One that was vetoed or never sent has only a status. */
export type RunCall = { id: Integer | null; handler: string | null; topic: string | null; key: string | null; status: string | null; is_binary: boolean };
export type RunTimeline = { queue: string; id: Integer; name: string; unique_key: string | null; state: "cancelled" | "completed" | "dead" | "held" | "ready" | "running" | "scheduled"; is_waiting: boolean; is_cancelling: boolean; parent: Integer | null; parent_queue: string | null; restarts: Integer; signals: { [name: string]: Integer }; run_id: string; status: string | null; tags: Array<string>; deadline_ms: Integer | null; is_compensated: boolean; retry_after_cleanup: boolean; has_cleanup_rule: boolean; waiting: Array<Integer>; is_redacted: boolean; is_trimmed: boolean; ignored_starts: Integer; last_ignored_ms: Integer | null; entries: Array<TimelineEntry>; more: boolean };
/** A synthetic event. */
export type SampleEvent = { topic?: string | null; key?: string | null; payload?: unknown };
/** A schedule. */
export type Schedule = { name: string; definition: ScheduleDefinition; actor: string | null; slot_ms: Integer | null; due_ms: Integer | null; shown_ms: Integer | null; is_paused: boolean; fired: Integer; skipped: Integer; failures: Integer; last_ms: Integer | null; error: string | null };
/** The timing, effects and options of a schedule. */
export type ScheduleDefinition = { missed?: "all" | "latest" | "none" | null; times?: Integer | null; pause_after?: Integer | null; timing: Timing; effects: Array<Effect> };
/** A schedule, and where it is defined. */
export type ScheduleDetails = { name: string; definition: ScheduleDefinition; actor: string | null; slot_ms: Integer | null; due_ms: Integer | null; shown_ms: Integer | null; is_paused: boolean; fired: Integer; skipped: Integer; failures: Integer; last_ms: Integer | null; error: string | null; files: Array<string>; function: string | null };
/** Options of a schedule. */
export type ScheduleOptions = { missed?: "all" | "latest" | "none" | null; times?: Integer | null; pause_after?: Integer | null };
/** A request to a receiver, without credentials. */
export type SentRequest = { headers: { [name: string]: string }; body: string; body_encoding?: "base64" };
export type Settled = { refused: Array<Refused> };
/** The outcome of a fetched event or job. */
export type Settlement = { receipt: string; verdict?: "ack" | "dead" | "extend" | "later" | "nack"; result?: unknown; result_encoding?: "base64" | "utf-8"; delay_ms?: Integer | null; error?: string | null; lease_ms?: Integer | null; effects?: Array<JsonEffect> | null };
export type Signalled = { id: Integer };
export type Source = ["event" | "signal", string, string | null, Integer | null, Integer | null];
/** The status of a node. */
export type Status = { node: string; uid: string; version: string; entry_version: Integer; held_entry_version: Integer | null; cluster_id: string; cluster_name: string; role: string; leader: string | null; term: Integer; commit_index: Integer; applied_index: Integer; log_first_index: Integer; revision: Integer; digest: string; wall_ms: Integer; time_zone_data: string | null; elapsed_ms: Integer; members: Array<Member>; client_addresses: { [name: string]: string | null }; peers: { [name: string]: PeerProgress }; gateway: GatewayStatus | null; etcd?: GatewayStatus | null; problem: string | null; scan?: string | null; paused?: boolean; backup?: BackupStatus; failed_attempts?: Integer; recent_failures?: Integer };
/** A failed attempt of a step. */
export type StepFailure = { attempt: Integer; ended_ms: Integer; error: string };
/** A page of the story of a key. */
export type Story = { key: string; entries: Array<StoryEntry>; before: Integer | null; timers: Array<StoryTimer>; jobs: Array<StoryJob>; jobs_before: Integer | null };
/** An event of a key, and its handlers. */
export type StoryEntry = { revision: Integer; time_ms: Integer; kind: "call" | "change" | "delete" | "event" | "expiry" | "job" | "redelivery" | "timer" | "write"; topic: string | null; key: string | null; text: string | null; actor: string | null; source: string | null; handled: Array<Handling>; more_writes: boolean; run?: CallingRun };
/** A summary of an event. A `change` comes from a pass or a retry of a hook on keys. */
export type StoryEvent = { revision: Integer; time_ms: Integer; kind: "call" | "change" | "delete" | "event" | "expiry" | "job" | "redelivery" | "timer" | "write"; topic: string | null; key: string | null; text: string | null; actor: string | null; source: string | null };
/** A run or a job that has the story's key as an id, a key or a tag. */
export type StoryJob = { queue: string; id: Integer; name: string; kind: "job" | "run"; run_id: string | null; state: "cancelled" | "completed" | "dead" | "held" | "ready" | "running" | "scheduled"; is_waiting: boolean; submitted_ms: Integer; ended_ms: Integer | null; tags: Array<string>; matched: Array<"concurrency_key" | "id" | "key" | "run_id" | "tag" | "unique_key"> };
/** A timer, with its handler. */
export type StoryTimer = { id: Integer; key: string | null; name: string; topic: string; due_ms: Integer; revision: Integer | null; state?: "dead_letter" | "fired" | "missed" | "no_function" | "pending" | "suspended"; handler: string };
/** Why nothing will continue some work, as `cluster doctor` reports it. */
export type StuckReport = { kind: string; name: string; reason: string; detail: string; remedy: string };
export type Submitted = { id: Integer; is_new: boolean };
/** The result of sending a synthetic event. */
export type TestDelivery = { url?: string; id?: string; bytes?: Integer; events?: Integer; status?: Integer; headers?: { [name: string]: string }; webhook: string; topic: string; duration_ms: Integer; error: string | null; request?: SentRequest; answer: string | null; answer_encoding?: "base64" | "utf-8" };
/** A stream ticket. */
export type Ticket = { ticket: string; expires_ms: Integer; revision: Integer };
export type TimelineEntry = { number: Integer; name: string; kind: "call" | "children" | "restart" | "sleep" | "step" | "wait"; state: "cancelled" | "completed" | "failed" | "ready" | "timed_out" | "waiting"; attempts: Integer; started_ms: Integer; ended_ms: Integer | null; due_ms: Integer | null; result: string | null; error: string | null; error_type: string | null; is_interrupted: boolean; failures: Array<StepFailure>; sources: Array<Source>; source: Integer | null; event: Event | null; revision: Integer | null; children: ChildCounts | null; call: RunCall | null; fingerprint: Integer | null; is_in_branch: boolean; position: Integer | null; interrupted_after_ms: Integer | null; warning: string | null; is_cleanup: boolean; is_after_exception: boolean; swallowed_at: Integer | null };
/** A timer of a hook. */
export type Timer = { id: Integer; key: string | null; name: string; topic: string; due_ms: Integer; revision: Integer | null; state?: "dead_letter" | "fired" | "missed" | "no_function" | "pending" | "suspended" };
/** When a schedule fires. Exactly one of `when`, `cron`, `every_ms` and `at_ms` is required. */
export type Timing = { when?: string | null; cron?: string | null; every_ms?: Integer | null; at_ms?: Integer | null; from_ms?: Integer | null; zone?: string | null; jitter_ms?: Integer | null; excluded?: Array<string> | null };
/** A token, or a certificate with grants of its own. It never includes the secret. */
export type Token = { name: string; kind: "certificate" | "token"; state: "expired" | "revoked" | "valid"; grants: Array<string>; roles: Array<string>; creator: string | null; created_ms: Integer; expires_ms: Integer | null; ended_ms: Integer | null; old_secret_until_ms: Integer | null; quota_bytes: Integer | null; used_bytes: Integer | null; quota_reset_ms: Integer | null };
export type Topic = { topic: string; newest: Integer };
export type Topics = { topics: Array<Topic>; more: boolean };
/** Sums over all consumer groups, including those of handlers and queues. */
export type Totals = { lag: Integer; jobs_waiting: Integer; dead_letters: Integer; failures: Integer; recent_failures?: Integer };
export type Trace = { events: Array<Event>; more: boolean };
export type Transacted = { succeeded: boolean; results: Array<unknown> };
export type UnreachableNode = { endpoint: string; unreachable: string };
/** A webhook after a change. */
export type UpdatedWebhook = { webhook: string; owner: string | null; version: Integer; url: string; events: string; definition: WebhookDefinition; secrets: { [name: string]: Array<Integer | null> }; is_verified: boolean | null; enabled: boolean; disabled_reason: string | null; abandoned: boolean; gap: Gap | null; pause?: Pause; dead_letters: Integer; failures?: Integer; last: Delivery | null; created_ms: Integer; actor: string | null; problem: string | null; warning: string | null };
/** The disk usage of one node. */
export type Usage = { node: string; bytes: Integer; parts: UsageParts; disk_free_bytes: Integer; disk_bytes: Integer };
/** The keys with one prefix, or the events of one topic or pattern. */
export type UsageGroup = { name: string; count: Integer; bytes: Integer };
/** The bytes of a data directory by their use. */
export type UsageParts = { keys: Integer; key_history: Integer; events: Integer; delayed_events: Integer; jobs: Integer; workflows: Integer; dead_letters: Integer; other_state: Integer; indexes: Integer; free_pages: Integer; raft_log: Integer; write_ahead_files: Integer; other_files: Integer };
/** A veto rule with its state. */
export type VetoRule = { name: string; operations?: "delete" | "job" | "member" | "publish" | "put" | "respond" | Array<"delete" | "job" | "member" | "publish" | "put" | "respond">; keys?: string | null; topics?: string | null; queues?: string | null; require?: string | null; schema?: unknown; ask?: string | null; reason?: string | null; mode?: "audit" | "enforce" | "warn"; on_failure?: "allow" | "refuse"; priority?: Integer; timeout_ms?: Integer; transform?: boolean; covers_handlers?: boolean; version?: Integer; type: string; enabled: boolean; refused: Integer; passed: Integer; last: Objection | null; nodes: Array<string>; by_request: boolean; differing: Array<string> };
/** The keys of a `[[hooks.veto]]` table. Rules that run code come only from local files. */
export type VetoRuleDefinition = { name: string; operations?: "delete" | "job" | "member" | "publish" | "put" | "respond" | Array<"delete" | "job" | "member" | "publish" | "put" | "respond">; keys?: string | null; topics?: string | null; queues?: string | null; require?: string | null; schema?: unknown; ask?: string | null; reason?: string | null; mode?: "audit" | "enforce" | "warn"; on_failure?: "allow" | "refuse"; priority?: Integer; timeout_ms?: Integer; transform?: boolean; covers_handlers?: boolean; version?: Integer; timeout?: string };
/** A webhook, without its secrets. */
export type Webhook = { webhook: string; owner: string | null; version: Integer; url: string; events: string; definition: WebhookDefinition; secrets: { [name: string]: Array<Integer | null> }; is_verified: boolean | null; enabled: boolean; disabled_reason: string | null; abandoned: boolean; gap: Gap | null; pause?: Pause; dead_letters: Integer; failures?: Integer; last: Delivery | null; created_ms: Integer; actor: string | null };
/** The configuration keys of a webhook handler. A new webhook requires `url` and `pattern`. Null restores a default. Durations are returned in milliseconds. */
export type WebhookDefinition = { url?: string | null; pattern?: string | null; owner?: string | null; filter?: string | null; secret?: string | null; token?: string | null; basic_auth?: string | null; body?: string | null; headers?: { [name: string]: string | null } | null; form?: "cloudevents" | "cloudevents-binary" | "standard" | null; template?: string | null; gateway_url?: string | null; body_bytes_max?: Integer | null; final_statuses?: Array<Integer | string> | null; max_attempts?: Integer | null; retry_for?: string | null; retry_for_ms?: Integer | null; backoff?: Array<string> | string | null; backoff_max?: string | null; backoff_max_ms?: Integer | null; rate?: string | null; rate_per_key?: string | null; retry_pauses?: Array<string> | null; retry_count?: Integer | null; on_failure?: "block" | "dead_letter" | "skip" | null; start?: Integer | string | null; order_by?: "handler" | "key" | null; partitions?: Integer | null; priority?: Integer | null; concurrency?: Integer | null; rate_limit?: string | null; rate_limit_per_key?: string | null; batch_max?: Integer | null; batch_wait?: string | null; batch_wait_ms?: Integer | null; debounce?: string | null; debounce_ms?: Integer | null; debounce_max?: string | null; debounce_ms_max?: Integer | null; throttle?: string | null; throttle_ms?: Integer | null; timeout?: string | null; timeout_ms?: Integer | null; breaker_failures?: Integer | null; breaker_open?: string | null; breaker_open_ms?: Integer | null; disable_after?: string | null; disable_after_ms?: Integer | null; disable_on_gone?: boolean | null; report_executions?: boolean | null };
/** Options for creating or updating a webhook. */
export type WebhookOptions = { name?: string | null; signature?: "v1" | "v2a"; verify?: boolean | null; replace?: Array<string> };
export type Written = { revision: Integer };

export interface Routes {
  "GET /certificates/default-role": { input: { query?: { level?: "linearizable" | "local" } }; output: CertificateRole };
  "PUT /certificates/default-role": { input: { body: { role: string } }; output: { changed: boolean } };
  "POST /certificates/revoked": { input: { body: { name: string; key_id: string } }; output: { revoked: boolean } };
  "GET /certificates/revoked": { input: { query?: { after?: string; level?: "linearizable" | "local" } }; output: Array<Revocation> };
  "GET /certificates/status": { input: {  }; output: CertificateStatus };
  "DELETE /consumers/{member}": { input: { path: { member: string }; body?: { group?: string | null } }; output: { left: Integer } };
  "POST /consumers/{member}/renew": { input: { path: { member: string } }; output: { deadline_elapsed_ms: Integer } };
  "POST /contenders": { input: { body: { key: string; value: unknown; value_encoding?: "base64" | "utf-8" | null; ttl_ms?: Integer | null; options?: LockOptions | null } }; output: { token: Integer; is_holder: boolean } };
  "GET /contenders": { input: { query: { wait?: Integer; key: string; token: Integer; state: "held" | "waiting" } }; output: { state: "gone" | "held" | null } };
  "POST /defrag": { input: {  }; output: Defragmentation };
  "GET /defrag": { input: {  }; output: Defragmentation };
  "POST /delayed": { input: { body: { topic: string; key?: string | null; payload: unknown; payload_encoding?: "base64" | "utf-8" | null; content_type?: string | null; headers?: { [name: string]: string } | null; options?: PublishOptions | null; delay_ms?: Integer | null; at_wall_ms?: Integer | null } }; output: { id: Integer } };
  "POST /erasures": { input: { body?: { key?: string | null; revision?: Integer | null; delayed_id?: Integer | null } }; output: { id: Integer } };
  "GET /erasures": { input: { query?: { limit?: Integer; level?: "linearizable" | "local" } }; output: Array<Erasure> };
  "GET /erasures/{id}": { input: { path: { id: Integer }; query?: { level?: "linearizable" | "local" } }; output: Erasure };
  "POST /events": { input: { body: { topic: string; key?: string | null; payload: unknown; payload_encoding?: "base64" | "utf-8" | null; content_type?: string | null; headers?: { [name: string]: string } | null; options?: PublishOptions | null } }; output: { revision: Integer } };
  "GET /events": { input: { query?: { limit?: Integer; wait?: Integer; level?: "linearizable" | "local"; after?: Integer; pattern?: string; key?: string } }; output: EventPage };
  "GET /events/search": { input: { query?: { pattern?: string; key?: string; actor?: string; correlation_id?: string; causation_id?: string; from_revision?: Integer; to_revision?: Integer; from_ms?: Integer; to_ms?: Integer; limit?: Integer; level?: "linearizable" | "local"; cursor?: Integer; descending?: boolean } }; output: Found };
  "GET /events/stream": { input: { query?: { pattern?: string; key?: string; after?: Integer; bookmarks?: boolean; prefix?: string; heartbeat?: Integer; requests?: boolean; ticket?: string } }; output: Uint8Array };
  "GET /events/{revision}": { input: { path: { revision: Integer }; query?: { level?: "linearizable" | "local" } }; output: Event };
  "GET /events/{revision}/handlers": { input: { path: { revision: Integer } }; output: EventStages };
  "GET /groups": { input: { query?: { after?: string; limit?: Integer; level?: "linearizable" | "local"; search?: string } }; output: Array<Group> };
  "GET /groups/{group}": { input: { path: { group: string }; query?: { level?: "linearizable" | "local" } }; output: GroupDetails };
  "PUT /groups/{group}": { input: { path: { group: string }; body: { pattern: string; mode?: "competing" | "partitioned" | null; start?: "earliest" | "latest" | Integer | ["earliest" | "time", Integer] | null; partitions?: Integer | null; version?: Integer | null; protected?: boolean | null; cooldown?: string | null; lease?: string | null; max_deliveries?: Integer | null; backoff?: Array<string> | string | null; max_in_flight?: Integer | null; ordered?: boolean | null } }; output: { floor: Integer } };
  "DELETE /groups/{group}": { input: { path: { group: string } }; output: { removed: boolean } };
  "POST /groups/{group}/discard": { input: { path: { group: string }; body: { revisions: Array<Integer> } }; output: { discarded: Integer } };
  "POST /groups/{group}/fetch": { input: { path: { group: string }; body: { limit?: Integer | null; wait?: Integer | null; member: string; join?: boolean | null } }; output: Fetched };
  "POST /groups/{group}/join": { input: { path: { group: string }; body: { member: string; ttl_ms: Integer; predecessor?: string | null; if_absent?: boolean | null } }; output: { deadline_elapsed_ms: Integer } };
  "GET /groups/{group}/letters": { input: { path: { group: string }; query?: { after?: Integer; limit?: Integer; level?: "linearizable" | "local" } }; output: Array<DeadLetter> };
  "GET /groups/{group}/letters/{revision}": { input: { path: { group: string; revision: Integer }; query?: { level?: "linearizable" | "local" } }; output: DeadLetterDetails };
  "PUT /groups/{group}/letters/{revision}": { input: { path: { group: string; revision: Integer }; body: { payload: unknown; payload_encoding?: "base64" | "utf-8" | null; content_type?: string | null; headers?: { [name: string]: string } | null } }; output: { changed: boolean } };
  "POST /groups/{group}/pause": { input: { path: { group: string } }; output: { changed: boolean } };
  "POST /groups/{group}/redrive": { input: { path: { group: string }; body: { revisions: Array<Integer>; force?: boolean | null | null } }; output: Array<RedriveResult> };
  "POST /groups/{group}/replays": { input: { path: { group: string }; body: { from_revision: Integer; to_revision?: Integer | null; options?: ReplayOptions | null } }; output: { id: Integer } };
  "POST /groups/{group}/resume": { input: { path: { group: string } }; output: { changed: boolean } };
  "POST /groups/{group}/seek": { input: { path: { group: string }; body: { start: "earliest" | "latest" | Integer | ["earliest" | "time", Integer] } }; output: { floor: Integer } };
  "POST /groups/{group}/settle": { input: { path: { group: string }; body: { member: string; answers: Array<Settlement> } }; output: Settled };
  "GET /handlers": { input: { query?: { omit_quiet?: boolean; after?: string; limit?: Integer; search?: string } }; output: Array<Handler> };
  "GET /handlers/{handler}": { input: { path: { handler: string } }; output: HandlerDetails };
  "POST /handlers/{handler}/call": { input: { path: { handler: string }; query?: { topic?: string; key?: string; timeout_ms?: Integer }; body?: Uint8Array }; output: Called };
  "POST /handlers/{handler}/disable": { input: { path: { handler: string }; body?: { reason?: string | null } }; output: { changed: boolean } };
  "POST /handlers/{handler}/enable": { input: { path: { handler: string }; body?: { start?: "earliest" | "latest" | Integer | ["earliest" | "time", Integer] | null } }; output: { changed: boolean } };
  "GET /handlers/{handler}/history": { input: { path: { handler: string }; query?: { limit?: Integer } }; output: HandlerHistory };
  "POST /handlers/{handler}/retry": { input: { path: { handler: string } }; output: boolean };
  "GET /handlers/{handler}/timers": { input: { path: { handler: string }; query?: { key?: string; after?: Integer; limit?: Integer; level?: "linearizable" | "local" } }; output: { timers: Array<Timer>; more: boolean } };
  "GET /health": { input: {  }; output: Health };
  "POST /increment": { input: { body: { key: string; amount?: Integer | null; ttl_ms?: Integer | null; lease?: string | null } }; output: Incremented };
  "GET /jobs": { input: { query?: { state?: string; name?: string; key?: string; concurrency_key?: string; unique_key?: string; tenant?: string; tag?: string; error?: string; search?: string; text?: string; from_ms?: Integer; to_ms?: Integer; runs?: boolean; order?: string; limit?: Integer; level?: "linearizable" | "local"; after?: Integer; queue?: string } }; output: Array<Job> };
  "GET /jobs/counts": { input: { query?: { state?: string; name?: string; key?: string; concurrency_key?: string; unique_key?: string; tenant?: string; tag?: string; error?: string; search?: string; text?: string; from_ms?: Integer; to_ms?: Integer; runs?: boolean; order?: string; level?: "linearizable" | "local"; queue?: string } }; output: Array<JobCount> };
  "GET /kv": { input: { query?: { limit?: Integer; level?: "linearizable" | "local"; after?: string; prefix?: string; keys_only?: boolean; key?: string } }; output: Keys };
  "PUT /kv": { input: { query: { key: string; ttl_ms?: Integer; lease?: string; keep_ttl?: boolean }; body?: Uint8Array }; output: Written };
  "DELETE /kv": { input: { query: { key: string } }; output: Deleted };
  "GET /kv/{key}": { input: { path: { key: string }; query?: { level?: "linearizable" | "local" } }; output: Key };
  "PUT /kv/{key}": { input: { path: { key: string }; query?: { ttl_ms?: Integer; lease?: string; keep_ttl?: boolean }; body?: Uint8Array }; output: Written };
  "DELETE /kv/{key}": { input: { path: { key: string } }; output: Deleted };
  "GET /leases": { input: { query?: { limit?: Integer; level?: "linearizable" | "local"; after?: string } }; output: Leases };
  "POST /leases": { input: { body?: { ttl?: string | null; ttl_ms?: Integer | null; id?: string | null } }; output: LeaseGranted };
  "POST /leases/renew": { input: { body: { ids: Array<string> } }; output: LeasesRenewed };
  "GET /leases/{id}": { input: { path: { id: string } }; output: LeaseWithKeys };
  "DELETE /leases/{id}": { input: { path: { id: string } }; output: { deleted: Integer } };
  "POST /leases/{id}/renew": { input: { path: { id: string } }; output: LeaseRenewed };
  "GET /locks": { input: { query?: { prefix?: string; after?: string; limit?: Integer; level?: "linearizable" | "local" } }; output: Array<{ name: string; kind: "election" | "lock" | "semaphore" | null; limit: Integer; holders: Integer; waiters: Integer }> };
  "GET /locks/{name}": { input: { path: { name: string }; query?: { limit?: Integer; level?: "linearizable" | "local"; after?: Integer } }; output: Contenders };
  "POST /locks/{name}": { input: { path: { name: string }; body?: { ttl?: string | null; ttl_ms?: Integer | null; wait?: Integer | null; limit?: Integer | null; election?: boolean | null; value?: unknown | null; value_encoding?: "base64" | "utf-8" | null } }; output: LockHolder };
  "DELETE /locks/{name}": { input: { path: { name: string }; query: { lease: string } }; output: Released };
  "GET /map": { input: { query?: { handler?: string; workflows?: boolean } }; output: ApplicationMap };
  "GET /members": { input: { query?: { level?: "linearizable" | "local" } }; output: Array<{ name: string; uid: string; address: string; role: string }> };
  "GET /members/health": { input: {  }; output: MemberHealth };
  "GET /members/{name}/ok-to-stop": { input: { path: { name: string } }; output: MemberHealth };
  "GET /queues": { input: { query?: { after?: string; level?: "linearizable" | "local"; limit?: Integer; search?: string } }; output: Array<Queue> };
  "GET /queues/{queue}": { input: { path: { queue: string }; query?: { level?: "linearizable" | "local" } }; output: Queue };
  "PUT /queues/{queue}": { input: { path: { queue: string }; body?: { lease_ms?: Integer | null | null; max_attempts?: Integer | null | null; backoff_ms?: Array<Integer> | null; backoff_max_ms?: Integer | null; concurrency?: Integer | null | null; keep_ms?: Integer | null | null; losses_max?: Integer | null | null; lease?: string | null; backoff?: Array<string> | string | null; rate?: string | null; keep?: string | null; backoff_max?: string | null } }; output: Queue | QueueName };
  "DELETE /queues/{queue}": { input: { path: { queue: string } }; output: { left: Integer } };
  "POST /queues/{queue}/cancel": { input: { path: { queue: string }; body: { ids: Array<Integer>; grace_ms?: Integer | null; children?: boolean | null | null } }; output: JobsCancelled };
  "POST /queues/{queue}/change": { input: { path: { queue: string }; body: { ids: Array<Integer>; options: JobChanges } }; output: { changed: Integer } };
  "GET /queues/{queue}/definitions": { input: { path: { queue: string }; query?: { level?: "linearizable" | "local" } }; output: Array<JobDefinition> };
  "POST /queues/{queue}/fetch": { input: { path: { queue: string }; body: { limit?: Integer | null; wait?: Integer | null; member: string; join?: boolean | null } }; output: Fetched };
  "GET /queues/{queue}/history": { input: { path: { queue: string }; query?: { level?: "linearizable" | "local" } }; output: QueueHistory };
  "GET /queues/{queue}/job-ids": { input: { path: { queue: string }; query?: { state?: string; name?: string; key?: string; concurrency_key?: string; unique_key?: string; tenant?: string; tag?: string; error?: string; search?: string; text?: string; from_ms?: Integer; to_ms?: Integer; runs?: boolean; order?: string; level?: "linearizable" | "local"; after?: Integer } }; output: Array<Integer> };
  "GET /queues/{queue}/jobs": { input: { path: { queue: string }; query?: { state?: string; name?: string; key?: string; concurrency_key?: string; unique_key?: string; tenant?: string; tag?: string; error?: string; search?: string; text?: string; from_ms?: Integer; to_ms?: Integer; runs?: boolean; order?: string; limit?: Integer; level?: "linearizable" | "local"; after?: Integer } }; output: Array<Job> };
  "POST /queues/{queue}/jobs": { input: { path: { queue: string }; body: { name: string; payload?: unknown | null; payload_encoding?: "base64" | "utf-8" | null; content_type?: string | null; headers?: { [name: string]: string } | null; priority?: "critical" | "high" | "low" | "normal" | Integer | null | null; delay_ms?: Integer | null | null; timeout_ms?: Integer | null | null; max_attempts?: Integer | null | null; backoff_ms?: Array<Integer> | null | null; backoff_max_ms?: Integer | null | null; max_age_ms?: Integer | null | null; expires_ms?: Integer | null | null; rate_jobs?: Integer | null | null; rate_ms?: Integer | null | null; at_ms?: Integer | null | null; deadline_ms?: Integer | null | null; key?: string | null | null; concurrency_key?: string | null | null; concurrency?: Integer | null | null; tenant?: string | null | null; rate_key?: string | null | null; debounce_ms?: Integer | null | null; debounce_max_ms?: Integer | null | null; unique_key?: string | null | null; unique_ms?: Integer | null | null; if_exists?: "cancel" | "refuse" | "replace" | "reschedule" | "return" | null | null; delay?: string | null; at?: string | null; unique?: boolean | string | null; tags?: Array<string> | string | null; timeout?: string | null; backoff?: Array<string> | string | null; max_age?: string | null; deadline?: string | null; expires?: string | null; backoff_max?: string | null; rate?: string | null; debounce?: string | null; debounce_max?: string | null } }; output: Submitted };
  "GET /queues/{queue}/jobs/{id}": { input: { path: { queue: string; id: Integer }; query?: { level?: "linearizable" | "local" } }; output: JobDetails };
  "POST /queues/{queue}/jobs/{id}/follow": { input: { path: { queue: string; id: Integer } }; output: OutputPosition };
  "GET /queues/{queue}/jobs/{id}/outcome": { input: { path: { queue: string; id: Integer }; query?: { wait?: Integer } }; output: { outcome: JobOutcome | null } };
  "POST /queues/{queue}/jobs/{id}/ticket": { input: { path: { queue: string; id: Integer }; body?: { lifetime_ms?: Integer | null } }; output: JobTicket };
  "POST /queues/{queue}/move": { input: { path: { queue: string }; body: { ids: Array<Integer>; to: string } }; output: { moved: Integer } };
  "POST /queues/{queue}/progress": { input: { path: { queue: string }; body: { member: string; receipt: string; percent?: Integer | null; text?: string | null } }; output: { is_active: boolean } };
  "POST /queues/{queue}/prune": { input: { path: { queue: string } }; output: { deleted: Integer } };
  "POST /queues/{queue}/retry": { input: { path: { queue: string }; body: { ids: Array<Integer>; force?: boolean | null } }; output: JobsRetried };
  "POST /queues/{queue}/runs": { input: { path: { queue: string }; body: { priority?: "critical" | "high" | "low" | "normal" | Integer | null | null; delay_ms?: Integer | null | null; timeout_ms?: Integer | null | null; max_attempts?: Integer | null | null; backoff_ms?: Array<Integer> | null | null; backoff_max_ms?: Integer | null | null; max_age_ms?: Integer | null | null; expires_ms?: Integer | null | null; rate_jobs?: Integer | null | null; rate_ms?: Integer | null | null; at_ms?: Integer | null | null; deadline_ms?: Integer | null | null; key?: string | null | null; concurrency_key?: string | null | null; concurrency?: Integer | null | null; tenant?: string | null | null; rate_key?: string | null | null; debounce_ms?: Integer | null | null; debounce_max_ms?: Integer | null | null; unique_key?: string | null | null; unique_ms?: Integer | null | null; if_exists?: "cancel" | "refuse" | "replace" | "reschedule" | "return" | null | null; delay?: string | null; at?: string | null; unique?: boolean | string | null; tags?: Array<string> | string | null; timeout?: string | null; backoff?: Array<string> | string | null; max_age?: string | null; deadline?: string | null; expires?: string | null; backoff_max?: string | null; rate?: string | null; debounce?: string | null; debounce_max?: string | null; name: string; input?: unknown | null; id?: string | null } }; output: Submitted };
  "GET /queues/{queue}/runs/{run}": { input: { path: { queue: string; run: Integer | string }; query?: { limit?: Integer; level?: "linearizable" | "local"; after?: Integer } }; output: RunTimeline };
  "GET /queues/{queue}/runs/{run}/children/{number}": { input: { path: { queue: string; run: Integer | string; number: Integer }; query?: { limit?: Integer; level?: "linearizable" | "local"; after?: Integer } }; output: Array<Child> };
  "POST /queues/{queue}/runs/{run}/signals": { input: { path: { queue: string; run: Integer | string }; body: { name: string; value?: unknown | null } }; output: Signalled };
  "POST /queues/{queue}/settle": { input: { path: { queue: string }; body: { member: string; answers: Array<Settlement> } }; output: Settled };
  "GET /replays": { input: { query?: { level?: "linearizable" | "local" } }; output: Array<Replay> };
  "DELETE /replays/{id}": { input: { path: { id: Integer } }; output: { changed: boolean } };
  "GET /requests/{id}": { input: { path: { id: Integer }; query?: { wait?: Integer } }; output: Replied };
  "POST /requests/{id}/reply": { input: { path: { id: Integer }; body?: Uint8Array }; output: { accepted: boolean } };
  "POST /requests/{topic}": { input: { path: { topic: string }; query?: { wait?: Integer; key?: string; timeout_ms?: Integer }; body?: Uint8Array }; output: Replied };
  "GET /roles": { input: { query?: { level?: "linearizable" | "local" } }; output: Array<Role> };
  "PUT /roles/{name}": { input: { path: { name: string }; body: { grants: Array<string> } }; output: { is_new: boolean } };
  "DELETE /roles/{name}": { input: { path: { name: string } }; output: { removed: boolean } };
  "GET /schedules": { input: { query?: { after?: string; limit?: Integer; level?: "linearizable" | "local"; search?: string } }; output: Array<Schedule> };
  "GET /schedules/{name}": { input: { path: { name: string }; query?: { level?: "linearizable" | "local" } }; output: ScheduleDetails };
  "PUT /schedules/{name}": { input: { path: { name: string }; body: { timing: Timing; effects: Array<JsonEffect>; options?: ScheduleOptions | null } }; output: { is_new: boolean } };
  "DELETE /schedules/{name}": { input: { path: { name: string } }; output: { removed: boolean } };
  "GET /schedules/{name}/next": { input: { path: { name: string }; query?: { number?: Integer } }; output: Array<Integer> };
  "POST /schedules/{name}/pause": { input: { path: { name: string } }; output: { changed: boolean } };
  "POST /schedules/{name}/resume": { input: { path: { name: string } }; output: { changed: boolean } };
  "POST /schedules/{name}/run": { input: { path: { name: string }; body?: { from_ms?: Integer | null; to_ms?: Integer | null } }; output: { times: Integer } };
  "GET /status": { input: {  }; output: Status };
  "GET /story": { input: { query: { key: string; before?: Integer; limit?: Integer; level?: "linearizable" | "local" } }; output: Story };
  "POST /tickets": { input: { body: { pattern: string; lifetime_ms?: Integer | null; key?: string | null; key_prefix?: string | null } }; output: Ticket };
  "GET /tokens": { input: { query?: { after?: string; level?: "linearizable" | "local"; limit?: Integer; search?: string } }; output: Array<Token> };
  "POST /tokens": { input: { body: { name: string; grants?: Array<string> | null; roles?: Array<string> | null; lifetime_ms?: Integer | null; is_certificate?: boolean | null; quota_bytes?: Integer | null } }; output: CreatedToken };
  "GET /tokens/{name}": { input: { path: { name: string }; query?: { level?: "linearizable" | "local" } }; output: Token };
  "PUT /tokens/{name}": { input: { path: { name: string }; body?: { grants?: Array<string> | null; roles?: Array<string> | null; lifetime_ms?: Integer | null; quota_bytes?: Integer | null } }; output: { changed: boolean } };
  "DELETE /tokens/{name}": { input: { path: { name: string } }; output: { revoked: boolean } };
  "POST /tokens/{name}/rotate": { input: { path: { name: string }; body?: { overlap_ms?: Integer | null; lifetime_ms?: Integer | null } }; output: RotatedToken };
  "GET /topics": { input: { query?: { limit?: Integer; level?: "linearizable" | "local"; after?: string } }; output: Topics };
  "POST /topics/{topic}": { input: { path: { topic: string }; query?: { key?: string; delay_ms?: Integer; expected_last_revision?: Integer }; body?: Uint8Array }; output: Published };
  "GET /totals": { input: { query?: { level?: "linearizable" | "local" } }; output: Totals };
  "GET /traces/{correlation_id}": { input: { path: { correlation_id: string }; query?: { limit?: Integer; level?: "linearizable" | "local" } }; output: Trace };
  "POST /txn": { input: { body?: { if?: Array<Condition> | null; then?: Array<JsonEffect> | null; else?: Array<JsonEffect> | null } }; output: Transacted };
  "GET /usage": { input: {  }; output: Usage };
  "GET /usage/keys": { input: { query?: { prefix?: string; limit?: Integer } }; output: Breakdown };
  "GET /usage/topics": { input: { query?: { pattern?: string; limit?: Integer } }; output: Breakdown };
  "GET /vetoes": { input: { query?: { level?: "linearizable" | "local" } }; output: Array<VetoRule> };
  "POST /vetoes": { input: { body: { rule: VetoRuleDefinition } }; output: { changed: boolean } };
  "DELETE /vetoes/{name}": { input: { path: { name: string } }; output: { removed: boolean } };
  "POST /vetoes/{name}/disable": { input: { path: { name: string } }; output: { changed: boolean } };
  "POST /vetoes/{name}/enable": { input: { path: { name: string } }; output: { changed: boolean } };
  "GET /webhooks": { input: { query?: { level?: "linearizable" | "local"; after?: string; limit?: Integer; search?: string; owner?: string } }; output: Array<Webhook> };
  "POST /webhooks": { input: { body: { definition: WebhookDefinition; options?: WebhookOptions | null } }; output: CreatedWebhook };
  "POST /webhooks/{handler}/disable": { input: { path: { handler: string }; body?: { reason?: string | null } }; output: { changed: boolean } };
  "GET /webhooks/{webhook}": { input: { path: { webhook: string }; query?: { level?: "linearizable" | "local" } }; output: Webhook };
  "PUT /webhooks/{webhook}": { input: { path: { webhook: string }; body: { definition: WebhookDefinition; options?: WebhookOptions | null } }; output: UpdatedWebhook };
  "DELETE /webhooks/{webhook}": { input: { path: { webhook: string } }; output: { deleted: boolean } };
  "GET /webhooks/{webhook}/deliveries": { input: { path: { webhook: string }; query?: { before?: Integer; limit?: Integer; level?: "linearizable" | "local" } }; output: Array<Delivery> };
  "GET /webhooks/{webhook}/deliveries/{number}/answer": { input: { path: { webhook: string; number: Integer } }; output: Uint8Array };
  "GET /webhooks/{webhook}/deliveries/{number}/request": { input: { path: { webhook: string; number: Integer } }; output: RebuiltRequest };
  "POST /webhooks/{webhook}/enable": { input: { path: { webhook: string }; body?: { start?: "earliest" | "latest" | Integer | ["earliest" | "time", Integer] | null } }; output: Webhook };
  "POST /webhooks/{webhook}/recover": { input: { path: { webhook: string }; body: { since_ms: Integer } }; output: Recovered };
  "POST /webhooks/{webhook}/resend": { input: { path: { webhook: string }; body: { revision: Integer } }; output: Resent };
  "POST /webhooks/{webhook}/rotate": { input: { path: { webhook: string }; body?: { overlap_ms?: Integer | null; secret?: string | null } }; output: RotatedWebhook };
  "POST /webhooks/{webhook}/test": { input: { path: { webhook: string }; body?: { event?: SampleEvent | null } }; output: TestDelivery };
  "GET /whoami": { input: {  }; output: Identity };
}

/** The routes that honour `Idempotency-Key`. */
export const KEYED_ROUTES: ReadonlySet<string> = new Set([
  "PUT /certificates/default-role",
  "POST /certificates/revoked",
  "DELETE /consumers/{member}",
  "POST /consumers/{member}/renew",
  "POST /contenders",
  "POST /delayed",
  "POST /erasures",
  "POST /events",
  "PUT /groups/{group}",
  "DELETE /groups/{group}",
  "POST /groups/{group}/discard",
  "POST /groups/{group}/join",
  "PUT /groups/{group}/letters/{revision}",
  "POST /groups/{group}/pause",
  "POST /groups/{group}/redrive",
  "POST /groups/{group}/replays",
  "POST /groups/{group}/resume",
  "POST /groups/{group}/seek",
  "POST /groups/{group}/settle",
  "POST /handlers/{handler}/call",
  "POST /handlers/{handler}/disable",
  "POST /handlers/{handler}/enable",
  "POST /handlers/{handler}/retry",
  "POST /increment",
  "PUT /kv",
  "DELETE /kv",
  "PUT /kv/{key}",
  "DELETE /kv/{key}",
  "POST /leases",
  "POST /leases/renew",
  "DELETE /leases/{id}",
  "POST /leases/{id}/renew",
  "DELETE /locks/{name}",
  "PUT /queues/{queue}",
  "DELETE /queues/{queue}",
  "POST /queues/{queue}/cancel",
  "POST /queues/{queue}/change",
  "POST /queues/{queue}/jobs",
  "POST /queues/{queue}/jobs/{id}/follow",
  "POST /queues/{queue}/move",
  "POST /queues/{queue}/progress",
  "POST /queues/{queue}/prune",
  "POST /queues/{queue}/retry",
  "POST /queues/{queue}/runs",
  "POST /queues/{queue}/runs/{run}/signals",
  "POST /queues/{queue}/settle",
  "DELETE /replays/{id}",
  "POST /requests/{id}/reply",
  "POST /requests/{topic}",
  "DELETE /roles/{name}",
  "DELETE /schedules/{name}",
  "POST /schedules/{name}/pause",
  "DELETE /tokens/{name}",
  "POST /topics/{topic}",
  "POST /txn",
  "DELETE /vetoes/{name}",
  "POST /vetoes/{name}/disable",
  "POST /vetoes/{name}/enable",
  "POST /webhooks/{handler}/disable",
  "DELETE /webhooks/{webhook}",
]);
