"""Every bound of the hook service: unit, reason, precedent.

What decides about replicated state is a constant, here or in `pubsub.limits`. What concerns one
node is a field of a value that the node is given: a configuration may change each of them.
Relations between them are checked when the value is made.
"""

from dataclasses import dataclass, field
from typing import Final, TypeVar

from pubsub.limits import (
    COMPLETIONS_MAX,
    EFFECT_OPERATIONS_MAX,
    ERROR_BYTES_MAX,
    GROUPS_MAX,
    SESSION_TTL_MS_MAX,
    SESSION_TTL_MS_MIN,
)

Number = TypeVar("Number", int, float)
KIB = 1024
MIB = 1024 * 1024

# The state that is replicated: the same on every node of one entry version. A policy is a few
# hundred bytes; what makes it long are a condition and names of other handlers.
HOOKS_MAX: Final = 1_000  # handlers of a cluster, the removed ones too: each has a group
POLICY_BYTES_MAX: Final = 32 * KIB
POLICY_DEPTH_MAX: Final = 4  # maps and lists inside of each other
PROBLEM_BYTES_MAX: Final = 2 * KIB  # kept of why a handler does not run on a node
REASON_BYTES_MAX: Final = 1 * KIB  # why somebody disabled a handler: a sentence
PUBLISH_TOPICS_MAX: Final = 100  # patterns; each topic is matched once and then remembered
PUBLISH_TOPICS_BYTES_MAX: Final = 16 * KIB  # of them together: they stand in an event

FAILING_ERROR_BYTES_MAX: Final = 512  # told of a receiver that fails: it ends as a reason

# Schedules
SCHEDULES_MAX: Final = 10_000
SCHEDULE_BYTES_MAX: Final = 1 * MIB  # packed, with what it publishes or writes
FIRINGS_MAX: Final = 100  # slots that fire in one operation; the next follows at once
FIRED_DEFINITIONS_BYTES_MAX: Final = 32 * KIB  # of their schedules: 3,000 of the smallest effects
FIRED_BYTES_MAX: Final = 4 * MIB  # of their events, beyond which no other slot begins

# Webhooks that the cluster knows, and what became of their requests
ENDPOINTS_MAX: Final = 500  # each is a handler on every node
ENDPOINT_BYTES_MAX: Final = 16 * KIB  # the keys of one: an address, headers, a template
ENDPOINT_SECRETS_MAX: Final = 4  # of one kind at a time, while they rotate
ENDPOINT_SECRETS_BYTES_MAX: Final = 8 * KIB  # of one webhook together
RETRY_PAUSES_MAX: Final = 100  # of a webhook's own schedule
RETRY_PAUSE_MS_MAX: Final = 7 * 86_400_000  # longer than anybody's: Standard Webhooks ends with 1 d
DELIVERIES_KEPT_MAX: Final = 1_000  # attempts that are remembered of one webhook
DELIVERIES_AGE_MS_MAX: Final = 30 * 86_400_000  # and no longer than this
DELIVERIES_NOTED_BYTES_MAX: Final = 256 * KIB  # that one checkpoint takes along
DELIVERY_BYTES_MAX: Final = 8 * KIB  # packed: the head of the answer, and the beginning of its body

# Veto. Kubernetes allows an admission webhook 10 s, and several of them outlast the request.
VETOES_MAX: Final = 256  # rules of a cluster: each write looks for those that concern it
VETO_BYTES_MAX: Final = 12 * KIB  # of one rule as it is replicated; a node sends all of its file
VETO_REASON_BYTES_MAX: Final = 512  # of what a caller is told
VETO_TIMEOUT_MS_DEFAULT: Final = 500  # for the answer of one rule
VETO_BUDGET_MS: Final = 2_000  # for all rules of one request together
VETO_ASKED_MAX: Final = 256  # requests of a node that wait for the code of rules
VETO_ROUNDS_MAX: Final = 16  # so often are the rules asked anew when a key changed meanwhile
VETO_NOTES_MAX: Final = 16  # objections of mode warn and audit that one request carries
VETO_EVENT_EVERY_MS: Final = 1_000  # for each rule; what happens meanwhile is counted in the next

# Conditions. Every node must say the same of an event, so these are no settings of one node.
# Kubernetes bounds CEL in the same way, by an estimate from the text and the sizes of the values.
CONDITION_BYTES_MAX: Final = 2 * KIB
CONDITION_TOKENS_MAX: Final = 512  # a chain of so many operators takes the library half a MiB stack
CONDITION_DEPTH_MAX: Final = 32  # brackets in brackets: some 8 KiB of stack each
CONDITION_MACROS_MAX: Final = 8  # all, exists, exists_one; never one inside of another
CONDITION_REGEXES_MAX: Final = 4  # in one condition
REGEX_WEIGHT_MAX: Final = 2_048  # some 2 ms to compile
CONDITION_COST_MAX: Final = 32 * MIB  # units of at most some 10 ns, of one condition and event
CONDITION_JSON_BYTES_MAX: Final = 64 * KIB  # of a value that a condition reads as JSON
CONDITION_VALUE_DEPTH_MAX: Final = 64  # lists and maps inside of each other in what is looked at
CONDITION_ERROR_BYTES_MAX: Final = 512  # of what a condition says that failed
CONDITIONS_KEPT_MAX: Final = 1_024  # ready to be asked, per process: more than there are handlers

# Schemas of veto rules. What is judged has CONDITION_JSON_BYTES_MAX at most: some 1.4 ms.
SCHEMA_BYTES_MAX: Final = 8 * KIB  # as JSON without spaces
SCHEMA_PARTS_MAX: Final = 256  # schemas in it, each counted wherever something refers to it
SCHEMAS_KEPT_MAX: Final = VETOES_MAX  # ready to be asked, per process

assert ENDPOINTS_MAX <= HOOKS_MAX, "each is one"
assert HOOKS_MAX <= GROUPS_MAX, "each has a group at least"
assert HOOKS_MAX <= CONDITIONS_KEPT_MAX, "each event would have them made again"
assert VETO_TIMEOUT_MS_DEFAULT < VETO_BUDGET_MS, "one rule would take the time of all"
assert CONDITION_BYTES_MAX < VETO_BYTES_MAX, "no rule with a condition could be registered"
assert SCHEMA_BYTES_MAX < VETO_BYTES_MAX, "no rule with a schema could be registered"
assert CONDITION_BYTES_MAX < POLICY_BYTES_MAX, "no policy with a condition could be registered"


def limit(default: Number, description: str) -> Number:
    """Declare a dataclass field as a key of the `[limits]` section."""
    return field(default=default, metadata={"description": description})


@dataclass(frozen=True, slots=True, kw_only=True)
class HookLimits:
    """The configurable limits of one node's hook service."""

    # Definitions. Aspen allows 64 handlers, names of 128 bytes, commands of 4 KiB, 30 s and 5
    # retries. More retries are allowed here, because the last two of ten are only ten seconds
    # apart.
    handlers_max: int = limit(64, "Handlers on this node.")
    handler_name_bytes_max: int = limit(128, "Length of a handler name.")
    command_bytes_max: int = limit(4 * KIB, "Size of a command with its arguments.")
    command_arguments_max: int = limit(100, "Arguments of a command.")
    environment_names_max: int = limit(100, "Names in `env` or `allow_env`.")
    handler_timeout_ms_max: int = limit(30_000, "Largest `timeout` outside of jobs.")
    retry_count_max: int = limit(10, "Largest `retry_count`.")
    concurrency_max: int = limit(256, "Largest `concurrency`.")
    output_bytes_max: int = limit(1 * MIB, "Most output kept; the rest is discarded.")
    shaping_ms_max: int = limit(86_400_000, "Longest debounce, throttle, batch or breaker wait.")
    rate_per_second_max: int = limit(100_000, "Largest rate limit, per second.")
    breaker_failures_max: int = limit(1_000, "Largest `breaker_failures`.")
    after_max: int = limit(16, "Names in `after`.")
    labels_max: int = limit(32, "Labels of a node, a selector or a target.")
    directory_files_max: int = limit(256, "Files in the hooks directory.")

    # Execution. Aspen allows 32 concurrent attempts and drops the 33rd; here it waits in the log.
    attempts_in_flight_max: int = limit(128, "Concurrent attempts on this node.")
    backoff_first_ms: int = limit(100, "Delay before the first retry.")
    backoff_ms_max: int = limit(10_000, "Longest delay between retries.")
    shell_grace_ms: int = limit(5_000, "Time between TERM and KILL. It delays a handover.")
    error_bytes_max: int = limit(2 * KIB, "Error text kept for dead letters and the log.")

    # The effects of one event are committed in one command with its completion record.
    effects_per_event_max: int = limit(100, "Effects of one event.")
    effects_bytes_max: int = limit(1 * MIB, "Total size of one event's effects.")

    # Reading. A slice is the work that the event loop does before Raft can run again.
    read_events_max: int = limit(128, "Events read in one slice.")
    read_bytes_max: int = limit(1 * MIB, "Bytes read in one slice.")
    handler_events_max: int = limit(512, "Unfinished events per handler before reading stops.")
    partition_events_max: int = limit(128, "The same per partition, to isolate a stuck key.")
    shaping_keys_max: int = limit(8_192, "Keys whose last starts are remembered.")
    after_checks_max: int = limit(64, "Events checked at once for `after`.")
    after_turn_ms: int = limit(10, "Delay before the next events are checked for `after`.")
    completed_ahead_max: int = limit(1_024, "Completed events above a partition's floor.")
    buffered_bytes_max: int = limit(64 * MIB, "Buffered events, shared evenly by handlers.")
    topics_cached_max: int = limit(4_096, "Cached topic routes; a full cache is cleared.")

    # Checkpoints. Events completed since the last one may run again after a crash: per handler and
    # node at most `unsettled_events_max`, and normally those of the last `checkpoint_ms` plus one
    # commit.
    checkpoint_ms: int = limit(200, "Interval between checkpoints.")
    checkpoint_events: int = limit(256, "Completions that trigger an early checkpoint.")
    unsettled_events_max: int = limit(512, "Uncommitted completions before attempts stop.")
    checkpoint_bytes_max: int = limit(1 * MIB, "Size of the effects in one checkpoint.")
    floor_checkpoint_ms: int = limit(5_000, "Checkpoint interval without matching events.")

    # The node's session as a group member. Kafka's defaults, 45 s and 3 s, make a takeover slow.
    member_ttl_ms: int = limit(10_000, "Time after which a silent node's session expires.")
    keepalive_ms: int = limit(2_500, "Interval between session keepalives.")
    lease_margin_ms: int = limit(1_000, "How long before session expiry a node stops work.")
    assignments_poll_ms: int = limit(250, "Interval between checks of assignments.")
    rejected_pause_ms: int = limit(1_000, "Delay before a failed command is resent.")
    drain_ms_max: int = limit(40_000, "Wait for running attempts at shutdown.")
    settle_ms_max: int = limit(5_000, "Wait for the last checkpoints at shutdown.")
    register_pause_ms: int = limit(10_000, "Retry interval to register with an older cluster.")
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

    # The handler host. A frame holds twice the largest event or set of effects.
    host_frame_bytes_max: int = limit(8 * MIB, "Size of a message to or from the handler host.")
    host_grace_ms: int = limit(500, "Time for an overdue attempt before its host is killed.")
    host_start_ms_max: int = limit(30_000, "Time to start the host and import user modules.")
    host_restart_ms_first: int = limit(100, "First delay before the host is restarted.")
    host_restart_ms_max: int = limit(5_000, "Longest delay before the host is restarted.")
    host_log_line_bytes_max: int = limit(4 * KIB, "Length of one log line from the host.")
    host_log_bytes_per_second_max: int = limit(128 * KIB, "Log output of the host per second.")

    def __post_init__(self) -> None:
        assert self.partition_events_max <= self.handler_events_max
        assert 2 * self.read_events_max <= self.handler_events_max, "or much is read in vain"
        assert self.completed_ahead_max <= COMPLETIONS_MAX, "a checkpoint would be refused"
        assert self.checkpoint_events <= self.unsettled_events_max, "work would stop for a timer"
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
