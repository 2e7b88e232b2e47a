"""The exception that checkers of both levels raise."""

from __future__ import annotations


class Violation(AssertionError):
    """A promise was broken."""
