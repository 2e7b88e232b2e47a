"""The settings of the Django project that the tests and the benchmark run."""

import os
from urllib.parse import urlsplit

import django

_url = urlsplit(os.environ["DATABASE_URL"])
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": _url.hostname,
        "PORT": _url.port,
        "USER": _url.username,
        "NAME": _url.path[1:],
        "CONN_MAX_AGE": None,
    }
}
DATABASES["other"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
SECRET_KEY = "only for tests"
INSTALLED_APPS = ["tremula.django", *(["django_tasks"] if django.VERSION < (6,) else [])]
_TREMULA = {"BACKEND": "tremula.django.backend.TremulaBackend", "QUEUES": ["default", "a", "b"]}
TASKS = {
    "default": {**_TREMULA, "OPTIONS": {"OUTBOX": "default"}},
    "retrying": {**_TREMULA, "OPTIONS": {"MAX_ATTEMPTS": 3, "BACKOFF": ["1ms"]}},
    "gpu": _TREMULA,
    "prefixed": {**_TREMULA, "OPTIONS": {"QUEUE_PREFIX": "shop."}},
    "limited": {**_TREMULA, "OPTIONS": {"MAX_ATTEMPTS": 1, "TIMEOUT": "1s"}},
}
