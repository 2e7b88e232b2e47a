"""Wait for the outcome of a function, with limits that hold on a busy machine."""

from typing import Any

import pytest

from tremula import JobFailed

LONG = "90s"
# On a busy machine, a hook that obeys its stop may need more than the default grace period.
PATIENT = "[limits.hooks]\nhost_grace = '10s'\nlease_margin = '10s'\nmember_ttl = '1m'\n"


def failure_of(handle: Any) -> dict[str, Any]:
    with pytest.raises(JobFailed) as raised:
        handle.wait(timeout=LONG)
    return {**handle.info(), "text": str(raised.value)}
