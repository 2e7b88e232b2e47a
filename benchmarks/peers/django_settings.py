"""The Django settings of django_tasks.py."""

from tests.harness.django_project import settings

DATABASES = settings.DATABASES
INSTALLED_APPS = [*settings.INSTALLED_APPS, "django_tasks_db"]
TASKS = {
    **settings.TASKS,  # the project's tasks name these backends and their queues
    "default": {"BACKEND": "django_tasks_db.DatabaseBackend", "QUEUES": []},
    "tremula": {"BACKEND": "tremula.django.backend.TremulaBackend"},
}
