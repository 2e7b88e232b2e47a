"""Create the outbox's tables. They have no models, because other programs use them too."""

from collections.abc import Callable
from functools import partial
from typing import Any

from django.db import migrations

from tremula import outbox


def _execute(statements: Callable[[str], list[str]], apps: object, editor: Any) -> None:
    # With any other database, tasks still work without the outbox.
    if editor.connection.vendor in ("postgresql", "mysql", "sqlite"):
        for statement in statements(editor.connection.vendor):
            editor.execute(statement, params=None)


class Migration(migrations.Migration):
    atomic = False  # MySQL cannot create tables in a transaction
    operations = (
        migrations.RunPython(
            partial(_execute, outbox.schema), partial(_execute, outbox.drop_schema)
        ),
    )
