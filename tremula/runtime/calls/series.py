"""The limits of a series: attempts of one hook that are sent together, and run one by one."""

from typing import Final

SERIES_MS_MAX: Final = 10
"""No attempt starts later than this after the first, so that a slow one delays no other key, and a
pause or a handover need not recall anything."""
SERIES_BYTES_MAX: Final = 256 * 1024  # of its events, and of the effects before its last attempt
