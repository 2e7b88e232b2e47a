"""Make the outbox's tables known to Django, so that `flush` and `TransactionTestCase` empty them.

The models are not for queries. `tremula.outbox.schema` defines the tables.
"""

from typing import Any

from django.db import models


class _NoRows(models.Manager):
    """Keeps rows out of `dumpdata`, because loading them elsewhere would repeat their effects."""

    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class _Table(models.Model):
    objects = _NoRows()

    class Meta:
        abstract = True
        base_manager_name = "objects"
        default_permissions = ()


class Outbox(_Table):
    id = models.BigAutoField(primary_key=True)


class Inbox(_Table):
    id = models.CharField(primary_key=True, max_length=255)
