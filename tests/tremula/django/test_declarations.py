"""Recognizing tasks in modules that must not run."""

import sys
from pathlib import Path

import pytest

from tremula.django.declarations import declares_task

FUNCTION = "\ndef x(): pass\n"
LIBRARY = """
import functools
from django.tasks import task
urgent = functools.partial(task, priority=9)
def logged(function): return urgent(function)
def plain(function): return plain(function)
def late(function):
    import django_tasks as framework
    return framework.task(function)
@task
def send(): pass
"""


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("from django.tasks import task\n@task" + FUNCTION, True),
        ("from django_tasks import task as t\n@t(priority=1)\nasync def x(): pass", True),
        ("import django.tasks\n@django.tasks.task" + FUNCTION, True),
        ("try: from django import tasks\nexcept: pass\n@tasks.task" + FUNCTION, True),
        ("from django.tasks import *" + FUNCTION + "x = task(x)", True),
        ("from ..library import logged\n@logged" + FUNCTION, True),
        ("from outside import library\n@library.late" + FUNCTION, True),
        ("from ..library import plain, task\n@plain" + FUNCTION, False),
        ("from ..library import send\nx = send.enqueue()", False),
        ("from ..library import send as x", False),
        ("from invoke import task\n@task" + FUNCTION, False),
        ("from django.db import transaction\n@transaction.atomic" + FUNCTION, False),
        ("from django.tasks import task\n# @task" + FUNCTION, False),
    ],
)
def test_only_a_decorated_function_is_a_task(
    source: str, expected: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not even the module's package is imported."""
    (tmp_path / "outside/scripts").mkdir(parents=True)
    (tmp_path / "outside/__init__.py").touch()
    (tmp_path / "outside/library.py").write_text(LIBRARY)
    (tmp_path / "outside/scripts/reset.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    assert declares_task("outside.scripts.reset", "x") == expected
    assert "outside" not in sys.modules
