"""The outbox's errors, and the advice for missing tables."""

from typing import Final

CREATE_HINT: Final = (
    "create the tables with `cluster outbox init`, `outbox.Table(url).create()`, or "
    '`manage.py migrate` with "tremula.django" in INSTALLED_APPS'
)


class OutboxError(Exception):
    """The outbox cannot be used. The message says what to do."""


class Locked(OutboxError):
    """Another transaction has held a lock for too long."""


def is_lock_timeout(error: Exception) -> bool:
    return getattr(error, "sqlstate", None) == "55P03" or error.args[:1] == (1205,)  # MySQL


def is_missing_table(error: BaseException | None) -> bool:
    """Return whether a driver's error, or one that wraps it, is about a missing table."""
    return error is not None and (
        getattr(error, "sqlstate", getattr(error, "pgcode", None)) == "42P01"
        or error.args[:1] == (1146,)  # MySQL
        or str(error).startswith("no such table")  # SQLite has no code for it
        or is_missing_table(error.__cause__)
    )
