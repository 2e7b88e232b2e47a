"""The exception that checkers of both levels raise."""


class Violation(AssertionError):
    """A promise was broken."""
