"""The system check of the project's tasks. The backend checks its own settings."""

from typing import Any

from django.core import checks

from tremula.django.definitions import imported_tasks
from tremula.django.loading import try_imports
from tremula.django.options import schedules_of
from tremula.jobs.timing_check import timing_problems


def check_tasks() -> list[Any]:
    """Import the tasks as a worker does, and validate their schedules."""
    found = [checks.Warning(problem, id="tremula.W003") for problem in try_imports(())]
    for task in imported_tasks():
        for problem in timing_problems(schedules_of(task)):
            found.append(checks.Error(problem, obj=task.module_path, id="tremula.E002"))
    return found
