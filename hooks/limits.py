"""The limits of the hook service, each with its unit, reason and precedent.

Limits that affect the replicated state are constants, here or in `tremula.limits`. Limits of one
node are configurable fields of `HookLimits`, which checks the relations between them.
"""

from dataclasses import dataclass, field
from typing import Final

from tremula.jobs import backoff
from tremula.limits.events import (
    COMPLETIONS_MAX,
    EFFECT_OPERATIONS_MAX,
    ERROR_BYTES_MAX,
    GROUPS_MAX,
    SESSION_TTL_MS_MAX,
    SESSION_TTL_MS_MIN,
)

KIB = 1024
MIB = 1024 * 1024

# Handlers. These are the same on all nodes of one entry version. A policy is usually a few hundred
# bytes; only a condition or the names of other handlers make it long.
HOOKS_MAX: Final = 1_000  # excluding on-demand webhooks; removed handlers keep their groups
POLICY_BYTES_MAX: Final = 32 * KIB  # one handler's encoded policy
POLICY_DEPTH_MAX: Final = 4  # nesting of maps and lists
PROBLEM_BYTES_MAX: Final = 2 * KIB  # the stored reason why a node cannot run a handler
TEMPLATE_BYTES_MAX: Final = 1 * MIB  # one file of a Jinja2 template
TEMPLATE_READS_MAX: Final = 1_000  # different keys and prefixes that one template reads
TEMPLATE_MEMORY_BYTES_MAX: Final = 512 * MIB  # of a worker process; enforced on Linux
TEMPLATE_WORKERS_MAX: Final = 4  # concurrent renders
REASON_BYTES_MAX: Final = 1 * KIB  # the reason for disabling a handler: a sentence
PUBLISH_TOPICS_MAX: Final = 100  # patterns; each topic is matched once and then cached
PUBLISH_TOPICS_BYTES_MAX: Final = 16 * KIB  # all patterns together, which go into one event
RECEIVER_ERROR_BYTES_MAX: Final = 512  # a receiver's error, in the reason for disabling a webhook
RETRY_FOR_MS_MAX: Final = 30 * 86_400_000  # `retry_for`; an event that waits holds back retention
SNOOZED_EVENTS_MAX: Final = 32_768  # waiting events of one handler on one node, for any reason
SNOOZED_EVENT_BYTES: Final = 512  # the buffer space that a handler needs for each of those

# Hooks that follow a key prefix. A pass delivers all existing keys to such a hook, in rounds.
KEY_PASS_BUSY_RATE: Final = 2_000  # keys per second of a pass beside many other writes
KEY_ROUND_KEYS_MAX: Final = 1_000  # existing keys that a hook gets at a time
KEY_ROUND_BYTES_MAX: Final = 2 * MIB  # their values, unless one alone is larger
KEY_RETRY_FIRST_MS: Final = 250  # the first delay of a failing key, which then doubles
KEY_RETRY_MS_MAX: Final = 30_000  # its longest delay
KEY_OUTAGE_FAILURES: Final = 100  # a round of this many keys that all fail means an outage
KEY_OUTAGE_PAUSE_MS: Final = 10_000  # between two rounds in an outage, which spares the log
KEY_OUTAGE_RETRY_RATE: Final = 50  # retries per second and node, after that many failures in a row
KEY_FENCE_MARGIN_MS: Final = 10_000  # beyond its hook's timeout, until a waiting resync is reported
FAILING_KEYS_LISTED_MAX: Final = 100  # that `hooks.info` names, with their errors
KEYS_COUNTED_MAX: Final = 100_000  # remaining or failing keys that a query counts: about 5 ms

# Hooks in workers.
OWNER_HOOKS_MAX: Final = 100  # handlers of one principal, and hooks of one worker
WORKER_HOOKS_MAX: Final = 400  # of all principals, so that the nodes can still register theirs
WORKER_BUFFERED_BYTES_MAX: Final = 16 * MIB  # the events that a node buffers for one worker

# Schedules
SCHEDULES_MAX: Final = 10_000  # schedules in the cluster, and lines in a crontab
SCHEDULE_BYTES_MAX: Final = 1 * MIB  # packed, including its effects
FIRINGS_MAX: Final = 100  # slots per operation; the next operation follows immediately
FIRED_DEFINITIONS_BYTES_MAX: Final = 32 * KIB  # of those schedules: 3,000 minimal effects
FIRED_BYTES_MAX: Final = 4 * MIB  # of their events; after that no further slot fires

# Webhooks. These apply to those created through the API, and to their attempt history.
WEBHOOKS_MAX: Final = 20_000  # one entry may wake all of them, at 3 us each
RESIDENT_WEBHOOKS_MAX: Final = 500  # those that cannot sleep: each is a handler on every node
OWNER_WEBHOOKS_MAX: Final = 100  # created by one owner; an operator can create more for it
OPERATOR_WEBHOOKS_RESERVED: Final = 1_000  # the part of WEBHOOKS_MAX that owners cannot use
OWNER_TIMEOUT_MS_MAX: Final = 30_000  # the longest that Standard Webhooks recommends
OWNER_RETRIES_MAX: Final = 10  # retries that an owner can set: one more than the default
OWNER_RETRY_DELAY_MS_MAX: Final = 86_400_000  # an event that waits holds back retention
WEBHOOK_BYTES_MAX: Final = 16 * KIB  # one definition: URL, headers and template
WEBHOOK_SECRETS_MAX: Final = 4  # of one kind at a time, during rotations
WEBHOOK_SECRETS_BYTES_MAX: Final = 8 * KIB  # all secrets of one webhook
RETRY_DELAYS_MAX: Final = 100  # steps in a webhook's retry schedule
RETRY_DELAY_MS_MAX: Final = 7 * 86_400_000  # Standard Webhooks' longest delay is one day
DELIVERIES_KEPT_MAX: Final = 1_000  # attempts in one webhook's history
DELIVERIES_AGE_MS_MAX: Final = 30 * 86_400_000  # their maximum age
CHECKPOINT_DELIVERIES_BYTES_MAX: Final = 256 * KIB  # of attempts in one checkpoint
DELIVERY_BYTES_MAX: Final = 8 * KIB  # one packed attempt: response headers and start of body

# Erasure.
ERASURE_PAUSE_MS: Final = 2_000  # an erasure waits for checkpoints that quote the erased events

# Veto rules. Kubernetes allows an admission webhook 10 s, so several can outlast the request.
VETOES_MAX: Final = 256  # rules per cluster: each write is matched against them
VETO_BYTES_MAX: Final = 12 * KIB  # one replicated rule; a node declares all of its rules at once
VETO_REASON_BYTES_MAX: Final = 512  # the reason that the client gets; the end is kept
VETO_TIMEOUT_MS_DEFAULT: Final = 500  # for one rule's verdict
VETO_BUDGET_MS: Final = 2_000  # for all rules of one request together
VETO_PENDING_MAX: Final = 256  # requests per node that wait for rule code
VETO_SLOTS: Final = 512  # calls of rule code whose requests take no space in the write window
VETO_SLOT_BYTES: Final = 16 * KIB  # a request takes at least one of those slots for this many bytes
VETO_ROUNDS_MAX: Final = 16  # evaluations of one request whose keys keep changing
VETO_NOTES_MAX: Final = 16  # objections in warn and audit mode per request
VETO_EVENT_INTERVAL_MS: Final = 1_000  # per rule; refusals in between are counted in the next event

# Conditions. These are not configurable, because all nodes must agree on every event. Kubernetes
# limits CEL in the same way, with an estimate from the text and the value sizes.
CONDITION_BYTES_MAX: Final = 2 * KIB  # the text of one condition
CONDITION_TOKENS_MAX: Final = 512  # a chain of this many operators needs 512 KiB of stack
CONDITION_DEPTH_MAX: Final = 32  # nested brackets, about 8 KiB of stack each
CONDITION_MACROS_MAX: Final = 8  # all, exists, exists_one; never nested
CONDITION_REGEXES_MAX: Final = 4  # in one condition
REGEX_WEIGHT_MAX: Final = 2_048  # the weight of one regular expression: about 2 ms to compile
CONDITION_COST_MAX: Final = 32 * MIB  # per condition and event, in units of at most about 10 ns
CONDITION_JSON_BYTES_MAX: Final = 64 * KIB  # of a value that a schema validates
CONDITION_VALUE_DEPTH_MAX: Final = 64  # nesting of the values that a condition reads
CONDITION_ERROR_BYTES_MAX: Final = 512  # the error message of a failed condition
CONDITIONS_CACHED_MAX: Final = 32_768  # compiled conditions per process: one for each handler

# Schemas of veto rules. A payload has at most CONDITION_JSON_BYTES_MAX, which takes about 1.4 ms.
# A list or map in an `enum` counts as 4 subschemas, and `unevaluated...` triples its siblings.
SCHEMA_BYTES_MAX: Final = 8 * KIB  # as JSON without spaces
SUBSCHEMAS_MAX: Final = 256  # subschemas, counted once for each reference
SCHEMAS_CACHED_MAX: Final = VETOES_MAX  # compiled schemas per process

assert RESIDENT_WEBHOOKS_MAX + WORKER_HOOKS_MAX < HOOKS_MAX, "each of these is a handler"
assert HOOKS_MAX <= GROUPS_MAX, "each handler needs at least one group"
assert HOOKS_MAX + WEBHOOKS_MAX <= CONDITIONS_CACHED_MAX, "each event would recompile conditions"
assert VETO_TIMEOUT_MS_DEFAULT < VETO_BUDGET_MS, "one rule could use the whole time budget"
assert CONDITION_BYTES_MAX < VETO_BYTES_MAX, "no rule with a condition could be registered"
assert SCHEMA_BYTES_MAX < VETO_BYTES_MAX, "no rule with a schema could be registered"
assert CONDITION_BYTES_MAX < POLICY_BYTES_MAX, "no policy with a condition could be registered"


def limit[Number: (int, float)](default: Number, description: str) -> Number:
    """Declare a dataclass field as a key of the `[limits]` section."""
    return field(default=default, metadata={"description": description})


@dataclass(frozen=True, slots=True, kw_only=True)
class HookLimits:
    """The configurable limits of one node's hook service."""

    # Definitions. Ten retries are allowed, because the last two are only ten seconds apart.
    handlers_max: int = limit(64, "Handlers on this node.")
    handler_name_bytes_max: int = limit(128, "Length of a handler name.")
    command_bytes_max: int = limit(4 * KIB, "Size of a command with its arguments.")
    command_arguments_max: int = limit(100, "Arguments of a command.")
    environment_names_max: int = limit(100, "Names in `env` or `allow_env`.")
    handler_timeout_ms_max: int = limit(30_000, "Largest `timeout` outside of jobs.")
    retry_count_max: int = limit(10, "Most retries: the largest `max_attempts` minus one.")
    concurrency_max: int = limit(256, "Largest `concurrency`.")
    output_bytes_max: int = limit(1 * MIB, "Most output kept; the rest is discarded.")
    shaping_ms_max: int = limit(86_400_000, "Longest debounce, throttle, batch or breaker wait.")
    rate_per_second_max: int = limit(100_000, "Largest rate limit, per second.")
    breaker_failures_max: int = limit(1_000, "Largest `breaker_failures`.")
    after_max: int = limit(16, "Names in `after`.")
    labels_max: int = limit(32, "Labels of a node, a selector or a target.")
    directory_files_max: int = limit(256, "Files in the hooks directory.")

    # Execution. An event for which no attempt can start waits in the log.
    attempts_in_flight_max: int = limit(
        128, "Concurrent attempts on this node. Slow webhooks count only against each other."
    )
    backoff_first_ms: int = limit(backoff.HOOK_DELAY_MS_FIRST, "Delay before the first retry.")
    backoff_ms_max: int = limit(backoff.HOOK_DELAY_MS_MAX, "Longest delay between retries.")
    shell_grace_ms: int = limit(5_000, "Time between TERM and KILL. It delays a handover.")
    error_bytes_max: int = limit(2 * KIB, "Error text kept for dead letters and the log.")

    # The effects of one event are committed in one command with its completion record.
    effects_per_event_max: int = limit(100, "Effects of one event.")
    effect_steps_max: int = limit(5_000, "Estimated work of one event's effects. A put is 1.")
    effects_bytes_max: int = limit(1 * MIB, "Total size of one event's effects.")

    # Reading. A slice is the work that the event loop does before Raft can run again.
    read_events_max: int = limit(128, "Events read in one slice, plus twice the new ones.")
    read_bytes_max: int = limit(1 * MIB, "Bytes read in one slice.")
    handler_events_max: int = limit(512, "Ready events per handler before reading stops.")
    partition_events_max: int = limit(128, "Events per partition once too many wait.")
    shaping_keys_max: int = limit(8_192, "Keys whose last starts are remembered.")
    after_checks_max: int = limit(64, "Events checked at once for `after`.")
    after_turn_ms: int = limit(10, "Delay before the next events are checked for `after`.")
    completed_ahead_max: int = limit(1_024, "Completed events above a partition's floor.")
    buffered_bytes_max: int = limit(64 * MIB, "Buffered events, shared evenly by handlers.")
    topics_cached_max: int = limit(4_096, "Cached topic routes; a full cache is cleared.")

    # Checkpoints. Events completed since the last one may run again after a crash: per handler and
    # node at most `unsettled_events_max`, and normally those of the last `checkpoint_ms` plus one
    # commit.
    checkpoint_ms: int = limit(200, "Delay of a checkpoint that nothing waits for.")
    checkpoint_events: int = limit(256, "Completions that trigger an early checkpoint.")
    unsettled_events_max: int = limit(512, "Uncommitted completions before attempts stop.")
    checkpoint_bytes_max: int = limit(1 * MIB, "Size of the effects in one checkpoint.")
    floor_checkpoint_ms: int = limit(5_000, "Interval at which idle positions advance.")
    webhook_idle_ms: int = limit(5_000, "Time without events after which a webhook sleeps.")
    disabled_retention_ms: int = limit(
        7 * 86_400_000, "How long a disabled webhook holds back retention. 0 means forever."
    )

    # The node's session as a group member. Kafka's defaults, 45 s and 3 s, make a takeover slow.
    member_ttl_ms: int = limit(10_000, "Time after which a silent node's session expires.")
    keepalive_ms: int = limit(2_500, "Interval between session keepalives.")
    lease_margin_ms: int = limit(1_000, "How long before session expiry a node stops work.")
    assignments_poll_ms: int = limit(250, "Interval between checks of assignments.")
    rejected_pause_ms: int = limit(1_000, "Delay before a failed command is resent.")
    drain_ms_max: int = limit(40_000, "Wait for running attempts at shutdown.")
    settle_ms_max: int = limit(5_000, "Wait for the last checkpoints at shutdown.")
    leader_drain_ms: int = limit(2_000, "How long `leader` attempts outlive the leadership.")
    watch_poll_ms: int = limit(1_000, "Interval between checks for changed handler files.")
    history_attempts_max: int = limit(100, "Attempts per handler in `cluster hook history`.")
    history_coalesced_max: int = limit(1_024, "Coalesced events per handler in the history.")

    # Queries about handlers. A waiting client repeats its request, so one that left holds no slot.
    waits_max: int = limit(1_024, "Concurrent `hooks.wait` requests.")
    wait_ms_max: int = limit(10_000, "Duration of one `hooks.wait` request.")
    backtests_max: int = limit(2, "Concurrent `hooks.test` requests.")
    backtest_events_max: int = limit(10_000, "Events that one `hooks.test` request reads.")
    backtest_ms_max: int = limit(1_000, "Duration of `hooks.test`, plus its last attempt.")
    backtest_slice_ms: int = limit(2, "How long `hooks.test` may hold the event loop.")
    answers_shown_max: int = limit(100, "Matches, errors or attempts in one response.")

    # Commands and rendered files. Prometheus easily reads a file_sd with thousands of targets.
    output_shown_bytes_max: int = limit(4 * KIB, "Command output shown in the history.")
    rendered_keys_max: int = limit(10_000, "Keys that one file is rendered from.")
    rendered_bytes_max: int = limit(4 * MIB, "Size of those values, and of the file.")

    # Workers that run hooks. Each has its own `attempts_in_flight_max`.
    workers_max: int = limit(256, "Hook workers that are connected to this node.")
    owner_workers_max: int = limit(32, "The same for one token or other principal.")

    # The handler host. A frame holds twice the largest event or set of effects.
    job_processes_max: int = limit(
        16, "Processes for Python jobs; further sync jobs wait. With 0 they share the hooks'."
    )
    host_frame_bytes_max: int = limit(8 * MIB, "Size of a message to or from the handler host.")
    host_grace_ms: int = limit(500, "Time for an overdue attempt before its host is killed.")
    host_start_ms_max: int = limit(30_000, "Time to start the host and import user modules.")
    host_callbacks_ms_max: int = limit(10_000, "Time for start-up or shut-down callbacks.")
    host_restart_ms_first: int = limit(100, "First delay before the host is restarted.")
    host_restart_ms_max: int = limit(5_000, "Longest delay before the host is restarted.")
    host_log_line_bytes_max: int = limit(4 * KIB, "Length of one log line from the host.")
    host_log_bytes_per_second_max: int = limit(128 * KIB, "Log output of the host per second.")

    def __post_init__(self) -> None:
        assert self.partition_events_max <= self.handler_events_max
        assert 2 * self.read_events_max <= self.handler_events_max, "reads would be wasted"
        assert self.completed_ahead_max <= COMPLETIONS_MAX, "a checkpoint would be refused"
        assert self.checkpoint_events <= self.unsettled_events_max, "work would stall on a timer"
        assert self.effects_per_event_max <= EFFECT_OPERATIONS_MAX
        assert self.effects_bytes_max <= self.checkpoint_bytes_max
        assert self.effects_bytes_max < self.host_frame_bytes_max
        assert self.error_bytes_max <= ERROR_BYTES_MAX
        assert SESSION_TTL_MS_MIN <= self.member_ttl_ms <= SESSION_TTL_MS_MAX
        assert 2 * self.keepalive_ms < self.member_ttl_ms - self.lease_margin_ms, (
            "one lost keepalive must not end the session"
        )
        assert self.host_grace_ms <= self.lease_margin_ms, "a successor would start too early"
        assert self.handler_timeout_ms_max + self.shell_grace_ms <= self.drain_ms_max
        assert self.backoff_first_ms <= self.backoff_ms_max


DEFAULT_LIMITS = HookLimits()
