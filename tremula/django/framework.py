"""The modules of the project's tasks framework: `django.tasks`, or its backport `django_tasks`."""

from importlib import import_module
from typing import Any, Final

import django
from django.conf import settings

IS_BACKPORT: Final = django.VERSION < (6,) or any(
    app.partition(".")[0] == "django_tasks" for app in settings.INSTALLED_APPS
)
PACKAGE: Final = "django_tasks" if IS_BACKPORT else "django.tasks"

task_backends: Any = import_module(PACKAGE).task_backends
BaseTaskBackend: Any = import_module(f"{PACKAGE}.backends.base").BaseTaskBackend
base: Any = import_module(f"{PACKAGE}.base")
exceptions: Any = import_module(f"{PACKAGE}.exceptions")
signals: Any = import_module(f"{PACKAGE}.signals")

# A project that is moving from the backport has tasks of both kinds.
TASK_TYPES: Final = (
    base.Task if django.VERSION < (6,) else (base.Task, import_module("django.tasks").Task)
)
