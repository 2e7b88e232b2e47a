"""Validation of W3C traceparent values."""

import pytest

from tremula.values.traceparent import validate_traceparent

TRACE = "0af7651916cd43dd8448eb211c80319c"
PARENT = "b7ad6b7169203331"


@pytest.mark.parametrize(
    "text", [f"00-{TRACE}-{PARENT}-01", f"00-{TRACE}-{PARENT}-00", f"cc-{TRACE}-{PARENT}-01-more"]
)
def test_valid_traceparents_are_accepted(text: str) -> None:
    """Version 00 is accepted, and so is a later version with extra fields."""
    assert validate_traceparent(text) is None


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        (None, "expected 00-"),
        ("", "expected 00-"),
        ("00-ab-cd-01", "expected 00-"),
        (f"00-{TRACE.upper()}-{PARENT}-01", "expected 00-"),
        (f"00-{TRACE}-{PARENT}-01\n", "expected 00-"),
        (f"00-{TRACE}-{PARENT}-01-more", "only four fields"),
        (f"ff-{TRACE}-{PARENT}-01", "ff is invalid"),
        (f"00-{'0' * 32}-{PARENT}-01", "trace id"),
        (f"00-{TRACE}-{'0' * 16}-01", "parent id"),
    ],
)
def test_invalid_traceparents_are_rejected(text: object, complaint: str) -> None:
    """An invalid traceparent is rejected with a message that identifies the problem."""
    problem = validate_traceparent(text)
    assert problem is not None
    assert complaint in problem
