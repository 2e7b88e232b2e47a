"""The option `injected` of `@job` and `@workflow`."""

from collections.abc import Callable, Sequence
from inspect import unwrap
from typing import Any

from tremula.values.signatures import signature_of


def parse_injected(function: Callable[..., Any], given: object) -> Sequence[str]:
    """Raises TypeError unless the option is unset, or names some of the function's parameters."""
    if given is None:
        return ()
    if not isinstance(given, list | tuple):
        raise TypeError(f'injected: expected a list of names, such as ["db"], got {given!r}')
    known = list(signature_of(unwrap(function)).parameters)
    for name in given:
        if name not in known:
            raise TypeError(f"injected: {name!r} is not one of the parameters {', '.join(known)}")
    return given
