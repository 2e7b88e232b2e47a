"""The `traceparent` of W3C Trace Context: `version-trace id-parent id-flags` in lower-case hex."""

import re
from typing import Final

_FORM: Final = re.compile(r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?")


def validate_traceparent(text: object) -> str | None:
    """Return why `text` is not a valid traceparent, or None."""
    if not isinstance(text, str) or not (match := _FORM.fullmatch(text)):
        return "traceparent: expected 00-<32 hex digits>-<16 hex digits>-<2 hex digits>"
    version, trace, parent, _, more = match.groups()
    if version == "ff" or (version == "00" and more is not None):
        return "traceparent: version ff is invalid, and version 00 has only four fields"
    if not trace.strip("0"):
        return "traceparent: the trace id must not be all zeros"
    if not parent.strip("0"):
        return "traceparent: the parent id must not be all zeros"
    return None


def normalized(text: object) -> str | None:
    """Return a traceparent in the form of version 00, or None if it is missing or invalid.

    Later versions may append any text, which must not reach a header or an environment variable.
    """
    if not isinstance(text, str) or validate_traceparent(text) is not None:
        return None
    return f"00{text[2:55]}"


def is_sampled(traceparent: str) -> bool:
    """Return whether the caller records this trace. `traceparent` must be valid."""
    return bool(int(traceparent[53:55], 16) & 1)
