"""A private name of asyncio or trio that is missing or has changed is reported at load time."""

import asyncio
import importlib
import inspect
import runpy
import subprocess
import sys
from typing import Any

import pytest

from tremula.private_names import of_asyncio

ON_TRIO = "tremula.workflows.runtimes.on_trio"


def edited(module: Any, old: str, new: str) -> dict[str, Any]:
    """Return the names of a module of asyncio as a later Python might have it."""
    names = {"__name__": module.__name__, "__package__": "asyncio"}
    exec(inspect.getsource(module).replace(old, new), names)
    return names


@pytest.mark.parametrize(
    ("owner", "old", "new", "reported"),
    [
        ("TaskGroup", "_parent_task", "_parent", "TaskGroup._parent_task"),
        ("gather", "_children", "_parts", "_GatheringFuture._children"),
        ("gather", "outer", "joined", "the callback of gather"),
        ("shield", "outer", "shielded", "the callback of shield"),
        ("wait", "waiter", "sleeper", "the callback of wait"),
    ],
)
def test_a_change_in_asyncio_is_reported(
    monkeypatch: pytest.MonkeyPatch, owner: str, old: str, new: str, reported: str
) -> None:
    """asyncio itself still works after each of these."""
    module = inspect.getmodule(getattr(asyncio, owner))
    monkeypatch.setattr(asyncio, owner, edited(module, old, new)[owner])
    with pytest.raises(ImportError, match=f"asyncio of Python 3.* {reported},"):
        of_asyncio.check_for_workflows()


@pytest.mark.parametrize(
    ("module", "name"),
    [
        (ON_TRIO, "trio.lowlevel.Task._cancel_status"),
        (ON_TRIO, "trio._core._run.CancelStatus._scope"),
        ("tremula.runtime.runner.leftovers", "trio._core._thread_cache.WorkerThread._handle_job"),
        ("cluster.core.net.socket_callbacks", "trio._core._run.GLOBAL_RUN_CONTEXT"),
        ("simulation.node.determinism", "trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING"),
        ("simulation.testing.virtual_loop", "asyncio.tasks._GatheringFuture"),
    ],
)
def test_a_module_does_not_load_without_a_name(
    monkeypatch: pytest.MonkeyPatch, module: str, name: str
) -> None:
    """The error has the name."""
    file = inspect.getfile(importlib.import_module(module))
    monkeypatch.delattr(name)
    with pytest.raises(ImportError, match=f"does not support .*{name.partition('.')[2]}"):
        runpy.run_path(file)


def test_a_workflow_is_checked_where_it_is_defined() -> None:
    """Its worker then fails to start, and takes no run."""
    program = """
import asyncio, gc, tremula
gc.get_referents = lambda coroutine: [None]
@tremula.workflow()
async def flow(run): ...
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert b"depends on the exception state of a coroutine" in done.stderr
