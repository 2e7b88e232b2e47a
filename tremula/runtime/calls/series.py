"""The limits of a series: attempts of one hook that are sent together, and run one by one."""

from typing import Final

SERIES_MS_MAX: Final = 10
"""A series is cut when its attempts have taken this long, so that a slow one holds no other key."""
SERIES_AGE_MS_MAX: Final = 250
"""The same with the time that it has waited for a processor, so that a pause need not recall it."""
SERIES_BYTES_MAX: Final = 256 * 1024  # of its events, and of the effects before its last attempt
