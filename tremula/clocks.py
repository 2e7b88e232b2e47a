"""The machine's monotonic clocks in seconds, with and without the time in which it is suspended.

They keep running when a test freezes time: freezegun replaces neither `clock_gettime` nor the
function inside a `partial`.
"""

import time
from collections.abc import Callable
from functools import partial

while_awake: Callable[[], float]
with_suspend: Callable[[], float]

if hasattr(time, "CLOCK_BOOTTIME"):
    while_awake = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
    with_suspend = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
elif hasattr(time, "CLOCK_UPTIME_RAW"):  # macOS, whose CLOCK_MONOTONIC includes suspend
    while_awake = partial(time.clock_gettime, time.CLOCK_UPTIME_RAW)
    with_suspend = partial(time.clock_gettime, time.CLOCK_MONOTONIC_RAW)
else:
    while_awake = with_suspend = partial(time.perf_counter)
