"""Collect what a Django project depends on: the backend, its options, commands and migrations."""

import pkgutil
from importlib import import_module

import django
from django.conf import settings
from django.core.management import BaseCommand, get_commands, load_command_class
from django.utils.module_loading import import_string
from entries import Surface

APP = "tremula.django"
BACKEND = f"{APP}.backend.TremulaBackend"
OPTIONS = {
    "ENDPOINTS": "127.0.0.1:1",
    "TLS": None,
    "TOKEN": "token",
    "MAX_ATTEMPTS": 2,
    "BACKOFF": ["1s"],
    "TIMEOUT": "1m",
    "OUTBOX": "default",
}


def collect(surface: Surface) -> None:
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(INSTALLED_APPS=["django_tasks", APP], DATABASES={"default": database})
    django.setup()
    _add_backend(surface)
    for name, app in get_commands().items():
        if app == APP:
            _add_command(surface, name)
    migrations = pkgutil.iter_modules(import_module(f"{APP}.migrations").__path__)
    surface.add("django migrations", ordered=sorted(each.name for each in migrations))


def _add_backend(surface: Surface) -> None:
    backend = import_string(BACKEND)
    features = [name for name in dir(backend) if getattr(backend, name, None) is True]
    surface.add(f"django backend {BACKEND}", features)
    for name, value in OPTIONS.items():
        problems = backend("default", {"OPTIONS": {name: value}}).check()
        if not any(problem.is_serious() for problem in problems):
            surface.add("django options", [name])


def _add_command(surface: Surface, name: str) -> None:
    common = {action.dest for action in BaseCommand().create_parser("", name)._actions}
    for action in load_command_class(APP, name).create_parser("", name)._actions:
        if action.dest not in common:
            surface.add(f"django command {name}", action.option_strings or ["ARG"])
