"""The limits of workflows. They affect apply, so they are constants."""

from typing import Final

# Workflows. A worker reads the whole journal to resume a run; `run.restart` empties it.
JOURNAL_ENTRIES_MAX: Final = 10_000  # steps, waits and sets of children in one journal
JOURNAL_BYTES_MAX: Final = 32 * 1024 * 1024  # their results, errors and events
ENTRIES_WAITING_MAX: Final = 256  # entries of one run that wait at the same time
WAIT_SOURCES_MAX: Final = 16  # events, keys and signals in one wait
RESTART_SOURCES_MAX: Final = 256  # the most recent ones, whose positions a restart keeps
STEP_FAILURES_MAX: Final = 10  # the most recent failed attempts that a step keeps
CHILDREN_MAX: Final = 100_000  # of one `map` or `gather`
CHILDREN_STARTED_MAX: Final = 100  # by one request
DEADLOCK_SEARCH_MAX: Final = 1_000  # ancestors, and other jobs, checked for the keys of children
SIGNALS_MAX: Final = 1_000  # buffered for one run
SIGNAL_BYTES_MAX: Final = 64 * 1024  # one signal, with its name and headers
STATUS_BYTES_MAX: Final = 64 * 1024  # of `run.set_status`, which every page of a journal repeats
WORKFLOW_SLICE_MAX: Final = 100  # wake-ups, timeouts and cancellations by one command
LOOK_BACK_COST_MAX: Final = 10_000  # about microseconds in which one log entry's waits scan the log
RECEIPTS_MAX: Final = 100  # received outcomes, or warnings, that one request of a worker reports
WARNING_BYTES_MAX: Final = 512  # the warning of a journal entry
RUN_WATCH_MS: Final = 2_000  # how long `workflow.watch` waits at most
RUN_WATCH_PENDING_MAX: Final = 128  # open requests of a connection, above which it does not wait
UNKNOWN_HANDLER_MS: Final = 30_000  # how long `run.call` waits for its hook to be registered
CALL_RETRY_MS: Final = 1_000  # how often it tries meanwhile, or while too many calls are stored
CALLS_WAITING_MAX: Final = 128  # of one run to hooks; further ones are sent when those end
CALLS_RESERVED_FOR_CLEANUP: Final = 16  # of those, so that a slow hook cannot delay a refund
