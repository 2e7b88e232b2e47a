"""Counters: keys whose value is a decimal integer in ASCII, which is also valid JSON."""

import re
from typing import Final

COUNTER_MIN: Final = -(2**63)
COUNTER_MAX: Final = 2**63 - 1
# The integers of JSON. `int` would also accept spaces, underscores and a plus sign.
_INTEGER: Final = re.compile(rb"-?(?:0|[1-9][0-9]{0,18})")


def incremented(value: bytes | None, amount: int) -> bytes:
    """Add `amount` to a stored value, where None is a missing key and counts as 0.

    Raises ValueError if the value is not a counter, or the sum does not fit into 64 bits. The
    message never quotes the value, which the writer may not be allowed to read.
    """
    if value is not None and not (_INTEGER.fullmatch(value) and is_amount(int(value))):
        raise ValueError("the value is not a decimal integer of at most 64 bits")
    total = int(value or 0) + amount
    if not COUNTER_MIN <= total <= COUNTER_MAX:
        raise ValueError("the sum does not fit into 64 bits")
    return b"%d" % total


def is_amount(amount: object) -> bool:
    """Return whether a value is a signed 64-bit integer."""
    return type(amount) is int and COUNTER_MIN <= amount <= COUNTER_MAX
