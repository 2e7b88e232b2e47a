"""The options of `@hook`. Those that jobs have too are named as in `JobOptions`."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal, TypedDict

from tremula.values.units import Duration

Priority = Literal["critical", "high", "normal", "low"]
Scope = Literal["cluster", "node", "leader", "selector"]
IN_WORKER: Final = "worker:"  # in `after`, marks a name that a node cannot find in its own files


class HookOptions(TypedDict, total=False):
    """The options of a hook; see docs/reference/configuration.md. None means the default."""

    keys: str | None  # instead of a pattern: get the keys with this prefix, and their changes
    on_reset: Callable[[Any], object] | None  # with `keys`: clears its results before each pass
    filter: str | None  # a condition; events for which it is false are skipped
    start: Literal["latest", "earliest"] | int | None  # where a new handler starts in the log
    order_by: Literal["key", "handler"] | None  # which events run one at a time, in order
    after: str | Sequence[str] | None  # handlers that must finish an event first
    priority: Priority | int | None  # which handler starts first; of numbers, the lowest

    timeout: Duration | None  # the time limit of one attempt; default "5s"
    max_attempts: int | None  # the number of attempts; default 4, or no limit with a key
    retry_for: Duration | None  # instead of `max_attempts`: retry for this long, such as "1h"
    backoff: Duration | Sequence[Duration] | None  # the delays between attempts; the last repeats
    backoff_max: Duration | None  # `backoff` doubles up to this, with jitter
    on_failure: Literal["dead_letter", "skip", "block"] | None  # what follows the last attempt
    breaker_failures: int | None  # this many failures in a row pause the handler
    breaker_open: Duration | None  # the length of that pause
    overlap: bool | None  # after a failure, run events again without waiting for the lost attempts
    max_hops: int | None  # the longest chain of writes that it may continue, by default 16

    concurrency: int | None  # how many attempts may run together in each node or worker
    rate: str | None  # a limit on starts, such as "100/1m"
    rate_per_key: str | None  # such a limit for each key
    debounce: Duration | None  # handle a key's newest event once it has been quiet for this long
    debounce_max: Duration | None  # the longest such wait, by default ten times `debounce`
    throttle: Duration | None  # start at most once per key in this time, with the newest event
    batch_max: int | None  # the most events in one attempt
    batch_wait: Duration | None  # how long an incomplete batch waits for more

    execution_mode: Literal["direct", "job"] | None  # with "job", each event becomes a job
    queue: str | None  # the queue of those jobs
    job_priority: Priority | None  # their priority

    version: int | None  # the version of the handler's policy
    renamed_from: str | Sequence[str] | None  # its previous name; a group can have several
    partitions: int | None  # the number of parts into which its events are divided
    scope: Scope | None  # which nodes handle an event
    selector: Mapping[str, str] | None  # with `scope="selector"`: the labels that a node needs
    enabled: bool | None  # whether the handler is enabled initially
    required: bool | None  # do not start if the handler cannot load
    report_executions: bool | None  # emit `hooks.hook.executed` for each handled event
