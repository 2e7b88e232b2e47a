"""Read the code of the `Rejection` that an operation has returned."""

from typing import Any

from tremula.values.rejection import Rejection


def rejection_code(result: Any) -> str:
    """Assert that the result is a rejection, and return its code."""
    assert isinstance(result, Rejection), result
    return result.code


def code(result: object) -> str | None:
    """Return the code of a rejection, or None for any other result."""
    return result.code if isinstance(result, Rejection) else None
