"""A planted bug, and the check that must catch it."""

from __future__ import annotations
import __future__

import inspect
import textwrap
from collections.abc import Callable, Mapping
from types import CodeType
from typing import Any, NamedTuple

import pytest

Plant = Callable[[pytest.MonkeyPatch], None]


def edit(name: str, function: Callable[..., Any], old: str, new: str) -> Plant:
    """Return a plant that replaces one piece of a function's source."""

    def plant(patch: pytest.MonkeyPatch) -> None:
        source = textwrap.dedent(inspect.getsource(function))
        assert source.count(old) == 1, f"{function.__qualname__} must contain {old!r} once"
        flags = __future__.annotations.compiler_flag
        module = compile(source.replace(old, new), f"<{name}>", "exec", flags)
        codes = (each for each in module.co_consts if isinstance(each, CodeType))
        (code,) = (each for each in codes if each.co_name != "__annotate__")
        patch.setattr(function, "__code__", code)

    plant.__name__ = name
    return plant


class Mutant(NamedTuple):
    """A planted bug, with the runs and the check that catch it."""

    plant: Plant
    by: str  # a regular expression for the message of that check
    nodes: int = 3
    pinned: Mapping[str, Any] = {}  # options that are fixed instead of random

    def __str__(self) -> str:
        return self.plant.__name__
