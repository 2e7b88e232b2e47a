"""The limits of the live output of jobs and steps."""

from typing import Final

# Live output. These apply to each start of a job or a step.
OUTPUT_BATCH_BYTES_MAX: Final = 64 * 1024  # the JSON of one event, and so of one written value
OUTPUT_KEEP_MS: Final = 3_600_000  # how long output is kept without a retention rule for it
OUTPUT_INTERVAL_MS: Final = 100  # between two batches of one job or step, unless they are full
OUTPUT_BUFFER_BYTES_MAX: Final = 4 * 1024 * 1024  # written by one job or step, and not yet sent
OUTPUT_ANCESTORS_MAX: Final = 64  # runs above a child that each of its events names, for erasure
