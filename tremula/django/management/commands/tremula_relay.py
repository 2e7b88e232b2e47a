"""`manage.py tremula_relay`."""

from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from django.db import connections

from tremula import outbox
from tremula.django.management.service import ServiceCommand, find_backend


class Command(ServiceCommand):
    help = "Move the outbox's rows to the cluster until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: Any) -> None:
        parser.add_argument("--backend", default="default", help="An alias in TASKS.")
        parser.add_argument("--once", action="store_true", help="Exit when the outbox is empty.")
        parser.add_argument("--metrics", metavar="HOST:PORT", help="Serve Prometheus metrics.")

    def serve(self, options: dict[str, Any]) -> None:
        backend = find_backend(options["backend"])
        url = database_url(connections[backend.options.get("OUTBOX") or "default"])
        relay = outbox.Relay(backend.client, url, metrics_address=options["metrics"])
        relay.run(once=options["once"])


def database_url(connection: Any) -> str:
    """Return the URL of one of Django's databases."""
    given = connection.get_connection_params()
    if connection.vendor == "sqlite":
        return f"sqlite:///{quote(str(given['database']))}"
    given |= {f"ssl_{key}": value for key, value in given.get("ssl", {}).items()}  # MySQL
    options = {
        key: quote(str(value), safe="")
        for key, value in given.items()
        if isinstance(value, str | int | Path)
        and key not in ("prepare_threshold", "init_command", "client_flag")  # the relay sets these
    }
    parts = ("user", "password", "host", "port", "dbname" if "dbname" in options else "database")
    address = "{}:{}@{}:{}/{}".format(*[options.pop(part, "") for part in parts])
    return f"{connection.vendor}://{address}?{urlencode(options, safe='%')}"
