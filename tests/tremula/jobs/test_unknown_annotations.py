"""Annotations that are imported only under TYPE_CHECKING mean the same on each Python."""

import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from tremula import start_workflow, submit
from tremula.runtime.calls.results import result_type
from tremula.runtime.loading.declarations import marked
from tremula.runtime.loading.registry import Registry
from tremula.testing import FakeCluster
from tremula.values.typed_json import decode

SOURCE = """
import functools
from dataclasses import dataclass
from datetime import date
from typing import TYPE_CHECKING
from tremula import hook, job, workflow
if TYPE_CHECKING:
    import decimal
    from collections.abc import Sequence
    from tremula import HookContext, JobContext, Run

def traced(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

@dataclass
class Order:
    total: decimal.Decimal

@job("q")
@traced
def due(job: JobContext, day: date = date.min, only: Sequence[int] | None = None) -> int:
    return day.year

@workflow("q")
async def remind(run: Run, day: date) -> list[date]: ...

@hook("a")
def handle(context: HookContext) -> Sequence[int]: ...
"""


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    (tmp_path / "lazily_annotated.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    yield import_module("lazily_annotated")
    del sys.modules["lazily_annotated"]


def test_a_type_that_no_value_needs_is_ignored(module: Any, fake_cluster: FakeCluster) -> None:
    """The function's other annotations still apply."""
    for _, function in marked(module):
        Registry().add(function)
    handle = fake_cluster.client.submit(module.due, module.date.max)
    fake_cluster.run_jobs(module.due)
    assert handle.wait() == 9999
    assert start_workflow(module.remind, module.date.max) == submit("q", "remind", "9999-12-31")
    assert result_type(module.remind) == list[module.date]
    assert result_type(len) is Any


def test_a_type_that_a_value_needs_is_named(module: Any) -> None:
    """The error says what to do."""
    with pytest.raises(TypeError, match=r"'Sequence'.* of due: .*TYPE_CHECKING"):
        submit(module.due, only=[1])
    with pytest.raises(TypeError, match=r"'Sequence'.* of handle: .*TYPE_CHECKING"):
        result_type(module.handle)
    with pytest.raises(TypeError, match=r"'decimal'.* of Order: .*TYPE_CHECKING"):
        decode({"total": "1"}, module.Order | dict[str, str])
