"""The imports that have failed in this process, although it continues without them."""

import errno
from typing import Final

IMPORT_FAILURES: Final[dict[str, BaseException]] = {}
"""By the name of the module, file or entry point."""


def is_port_taken(error: BaseException) -> bool:
    """Return whether an error, or one that has caused it, comes from opening a port in use."""
    chain = [error]
    for each in chain:
        if isinstance(each, OSError) and each.errno == errno.EADDRINUSE:
            return True
        cause = each.__cause__ or each.__context__
        if cause is not None and cause not in chain:
            chain.append(cause)
    return False


def raise_if_port_taken() -> None:
    """Do not continue without a module that only waits for another process to free its port."""
    for error in IMPORT_FAILURES.values():
        if is_port_taken(error):
            raise error
