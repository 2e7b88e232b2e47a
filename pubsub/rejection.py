"""The result that pure code returns for input that it rejects.

A rejection is returned and never raised, because an exception inside apply would stop the node. It
is part of the replicated result, so its detail must depend only on the arguments and the state. Do
not use the text of a Python exception or the `repr` of a string: both differ between Python
versions.
"""

from typing import NamedTuple


class Rejection(NamedTuple):
    """A definite rejection: nothing was changed."""

    code: str
    detail: str


def split_hint(detail: str) -> tuple[str, str | None]:
    """Split a detail into its text and the name suggested by `topics.did_you_mean`, if any."""
    text, found, name = detail.rpartition('; did you mean "')
    return (text, name.removesuffix('"?')) if found else (detail, None)
