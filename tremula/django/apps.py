"""The configuration of the Django application."""

from django.apps import AppConfig


class TremulaConfig(AppConfig):
    name = "tremula.django"
    label = "tremula"
