"""Map errors to exit codes and hints.

0: success. 1: the request failed and had no effect. 2: invalid arguments or configuration. 3: the
outcome is unknown. 4: the cluster is unavailable, and nothing changed.
"""

import errno
from enum import IntEnum

from cluster.cli.console.output import Output
from cluster.core.config import ConfigError
from tremula.errors import (
    DiskFull,
    Forbidden,
    LimitExceeded,
    Malformed,
    NoLeader,
    NoMajority,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    Rejected,
    Stopping,
    TremulaError,
    Unauthorized,
    UnknownRequest,
    Unreachable,
)
from tremula.net.identity import CertificateError


class Exit(IntEnum):
    """Exit codes of every command."""

    OK = 0
    DEFINITE_ERROR = 1
    USAGE = 2
    UNKNOWN_OUTCOME = 3
    UNAVAILABLE = 4
    NOT_EXECUTABLE = 126  # as in a shell, for the command that a wrapper runs
    NOT_FOUND = 127


class Failure(Exception):
    """A command failed.

    `code` is the exit code, and `error_code` the error code in JSON output
    (docs/reference/errors.md). `happened` means that the write succeeded, but what the command
    waited for afterwards did not.
    """

    def __init__(
        self,
        message: str,
        *,
        hint: str = "",
        code: Exit = Exit.DEFINITE_ERROR,
        error_code: str | None = None,
        happened: bool = False,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.code = code
        self.error_code = error_code or _ERROR_CODES[code]
        self.outcome = "happened" if happened else _OUTCOMES.get(code, "did not happen")


_ERROR_CODES = {
    Exit.DEFINITE_ERROR: "failed",
    Exit.USAGE: "usage",
    Exit.UNKNOWN_OUTCOME: "unknown_outcome",
    Exit.UNAVAILABLE: "unavailable",
    Exit.NOT_EXECUTABLE: "usage",
    Exit.NOT_FOUND: "usage",
}
DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_OUTCOMES = {Exit.UNKNOWN_OUTCOME: "unknown"}
_UNAVAILABLE = (NoLeader, NoMajority, NotLeader, Overloaded, Stopping, Unreachable)


def failure_of(error: BaseException) -> Failure | None:
    """Convert a known error to a Failure. Return None for a bug, which shows its traceback."""
    if isinstance(error, Failure):
        return error
    if isinstance(error, ConfigError):
        return Failure(str(error), code=Exit.USAGE, error_code="configuration")
    if isinstance(error, CertificateError):
        return Failure(str(error), code=Exit.USAGE, error_code="certificate")
    if isinstance(error, Malformed) and error.__cause__ is not None:
        error = error.__cause__  # the request was never sent
        if not isinstance(error, UnicodeEncodeError):
            return Failure(f"an argument cannot be sent: {error}", code=Exit.USAGE)
    if isinstance(error, TremulaError):
        code = Exit.DEFINITE_ERROR
        if isinstance(error, OutcomeUnknown):
            code = Exit.UNKNOWN_OUTCOME
        elif isinstance(error, _UNAVAILABLE):
            code = Exit.UNAVAILABLE
        return Failure(error.message(), hint=_hint(error), code=code, error_code=error.code)
    if isinstance(error, UnicodeEncodeError) and error.reason == "surrogates not allowed":
        # Python represents undecodable bytes in arguments as surrogates.
        return Failure("an argument is not valid UTF-8", code=Exit.USAGE)
    if isinstance(error, OSError) and error.errno in DISK_FULL_ERRNOS:
        # Writing the output failed, so the request itself may have succeeded.
        return Failure(f"cannot write: {error.strerror}", code=Exit.UNKNOWN_OUTCOME)
    if isinstance(error, OSError) and error.filename is not None:
        # A file given directly or indirectly on the command line cannot be used.
        return Failure(f"{error.filename}: {error.strerror}", code=Exit.USAGE)
    return None


def report(failure: Failure, out: Output) -> None:
    """Print a failure to standard error, as text or as JSON."""
    if out.as_json:
        fields = {
            "error": failure.message,
            "code": failure.error_code,
            "exit": int(failure.code),
            "outcome": failure.outcome,
        }
        if failure.hint:
            fields["hint"] = failure.hint
        out.json_note(fields)
        return
    out.note(f"error: {failure.message}", style="red")
    if failure.hint:
        out.note(f"  {failure.hint}", style="")


def _hint(error: TremulaError) -> str:
    by_code = _REJECTION_HINTS.get(error.code, "") if isinstance(error, Rejected) else ""
    return next((hint for kind, hint in _HINTS.items() if isinstance(error, kind)), by_code)


_HINTS: dict[type | tuple[type, ...], str] = {
    Unreachable: (
        "Is a node running there? `cluster dev` starts a cluster on this machine. "
        "If the node uses TLS, pass --ca (TREMULA_CA), --certificate and --key-file, even with"
        " a token; see `cluster docs tls`."
    ),
    (NoLeader, NoMajority): (
        "A majority of the voters must be running. `cluster doctor` says what to do."
    ),
    Unauthorized: (
        "Authenticate with --token-file (or TREMULA_TOKEN), or with a --certificate that has "
        "rights. On a node's machine, use DATA_DIR/operator-token."
    ),
    Forbidden: (
        "An administrator can grant it. `cluster token change NAME --grant ...` replaces all "
        "of a token's grants, so repeat those in `cluster token show NAME`. "
        "See `cluster docs access`."
    ),
    QuotaExceeded: "An administrator can raise it. See `cluster docs quota-exceeded`.",
    DiskFull: "`cluster usage` shows what takes the space. See `cluster docs disk-full`.",
    OutcomeUnknown: "The request may have been applied. Check before you retry it.",
    LimitExceeded: "`cluster docs limits` says which limits can be raised.",
    UnknownRequest: "The node may be older than this command: `cluster status` shows versions.",
}
_REJECTION_HINTS = {
    "unknown_group": (
        "`cluster group list` shows all groups. The group of a handler is hook.NAME, "
        "or hook.NAME@NODE if it runs on every node."
    ),
    "revision_mismatch": "Another client wrote in the meantime. Read the current value and retry.",
    "reserved_topic": 'Topics under "hooks." are reserved. Choose another topic.',
    "no_handler": "`cluster hook list` shows the handlers and their patterns.",
    "lock_limit_mismatch": "`cluster locks` shows the limit of each lock.",
    "unknown_lease": "`cluster lease list` shows all leases, and `lease grant` creates one.",
    "unknown_queue": "`cluster queue list` shows all queues.",
    "unknown_job": "`cluster job list` shows the jobs and runs that are kept.",
    "unknown_schedule": "`cluster schedule list` shows all schedules.",
    "unknown_token": "`cluster token list` shows all tokens.",
    "unknown_role": "`cluster role list` shows all roles.",
    "token_exists": "Use `cluster token change` for its grants, or `rotate` for its secret.",
    "role_in_use": "Assign another with `cluster token change` or `cluster certs default-role`.",
    "session_expired": "The session was idle too long; run the command again.",
}
