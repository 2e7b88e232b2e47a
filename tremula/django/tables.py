"""Create and drop the outbox's tables. With other databases, tasks work without the outbox."""

from typing import Any

from tremula.outbox.statements import DIALECTS, drop_schema, schema


def create_tables(apps: object, editor: Any) -> None:
    if editor.connection.vendor in DIALECTS:
        for statement in schema(editor.connection.vendor):
            editor.execute(statement, params=None)


def drop_tables(apps: object, editor: Any) -> None:
    if editor.connection.vendor in DIALECTS:
        for statement in drop_schema(editor.connection.vendor):
            editor.execute(statement, params=None)
