"""Read the class of an exception from a stored error, which starts with its name."""

import re
from typing import Final

# A failure that has passed through workflows starts with the steps and children on its way.
_STORED_ERROR: Final = re.compile(
    r'(?:step "[^"\n]*" failed: |job \d+ is \w+: )*'
    r"(?:[\w<>]+\.)*(?P<name>[^\W\d]\w*)(?:: |\n| \[)"
)


def error_type_of(error: str | None) -> str | None:
    """Return the name of the class, such as "ValueError", or None if the error has none."""
    found = _STORED_ERROR.match(error or "")
    return None if found is None else found["name"]
