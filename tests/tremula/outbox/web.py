"""A Django site for gunicorn. Each worker process creates the tables and runs a relay."""

import os
from typing import Any
from urllib.parse import urlsplit

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path

from tremula import open_client, outbox


def _database() -> dict[str, Any]:
    url = urlsplit(os.environ["DATABASE_URL"])
    if url.scheme == "sqlite":
        options = {"transaction_mode": "IMMEDIATE", "timeout": 60}
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": url.path[1:], "OPTIONS": options}
    if url.scheme == "mysql":
        import pymysql

        pymysql.install_as_MySQLdb()
    address = {"HOST": url.hostname, "PORT": url.port, "USER": url.username}
    return {"ENGINE": f"django.db.backends.{url.scheme}", "NAME": url.path[1:], **address}


def place_order(request: object, topic: str, number: int, commits: int) -> HttpResponse:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM tremula_inbox")  # most views read before they write
        if outbox.inbox.record(connection, str(number)):
            outbox.publish(connection, topic, number)
        transaction.set_rollback(not commits)
    return HttpResponse()


def create_application() -> Any:
    settings.configure(
        DATABASES={"default": _database()},
        ROOT_URLCONF=(path("<topic>/<int:number>/<int:commits>", place_order),),
        DEBUG_PROPAGATE_EXCEPTIONS=True,
    )
    from tremula.django.management.commands.tremula_relay import database_url

    url = database_url(connection)
    outbox.Table(url).create()
    outbox.Relay(open_client(), url).__enter__()
    return get_wsgi_application()
