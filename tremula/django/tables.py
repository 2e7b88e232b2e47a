"""Create and drop the outbox's tables. With other databases, tasks work without the outbox."""

from typing import Any

from tremula.outbox.statements import DIALECTS, create_missing, drop_schema


def create_tables(apps: object, editor: Any) -> None:
    def query(statement: str) -> Any:
        with editor.connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall()

    if editor.connection.vendor in DIALECTS:
        for statement in create_missing(editor.connection.vendor, query):
            editor.execute(statement, params=None)


def drop_tables(apps: object, editor: Any) -> None:
    if editor.connection.vendor in DIALECTS:
        for statement in drop_schema(editor.connection.vendor):
            editor.execute(statement, params=None)
