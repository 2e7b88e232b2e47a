"""Why a job is held: the values of the column `jobs.held_by`. They are stored, and never change."""

from typing import Final

EXPIRED: Final = "expired"  # it waits for the timer that cancels it
CONFLICT: Final = "conflict"  # it is scheduled without a due time, and its conflict queue starts it

# Any other value is one of these characters, followed by the name of what blocks the job.
ORDER_KEY: Final = "="
LIMIT_KEY: Final = "#"
FUNCTION: Final = "@"  # a function that is at its worker's limit
RATE_BUCKET: Final = "~"
DEBOUNCED_JOB: Final = ">"  # the id of the version that is ahead of it
