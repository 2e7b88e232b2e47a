"""The result that pure code returns for input that it rejects.

A rejection is returned and never raised, because an exception inside apply would stop the node. It
is part of the replicated result, so its detail must depend only on the arguments and the state. Do
not use the text of a Python exception or the `repr` of a string: both differ between Python
versions.
"""

from typing import NamedTuple

_HINT_START, _HINT_END = '; did you mean "', '"?'


class Rejection(NamedTuple):
    """A definite rejection: nothing was changed."""

    code: str
    detail: str


def format_hint(name: str) -> str:
    """Return the suffix with which a detail suggests a name."""
    return _HINT_START + name + _HINT_END


def split_hint(detail: str) -> tuple[str, str | None]:
    """Split a detail into its text and the name that `format_hint` appended, if any.

    The suffix is part of the protocol: nodes send no separate field for the name.
    """
    text, found, name = detail.rpartition(_HINT_START)
    return (text, name.removesuffix(_HINT_END)) if found else (detail, None)
