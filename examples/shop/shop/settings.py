"""Settings for development. Only the last two concern Tremula."""

from pathlib import Path

SECRET_KEY = "only for this example"
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "shop.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": str((Path(__file__).parents[1] / ".tremula/postgres").resolve()),  # see ../run
        "USER": "postgres",
        "NAME": "postgres",
    }
}

INSTALLED_APPS = ["shop", "tremula.django"]
TASKS = {
    "default": {
        "BACKEND": "tremula.django.backend.TremulaBackend",
        "OPTIONS": {"OUTBOX": "default"},
    }
}
