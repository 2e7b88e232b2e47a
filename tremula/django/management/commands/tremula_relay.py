"""`manage.py tremula_relay`: send the rows of the outbox table to the cluster.

The outbox holds the writes that the application has committed with its own transactions. The relay
opens its own connection, so this command converts Django's database settings to a URL.
"""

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
        parser.add_argument("--database-url", metavar="URL", help="Default: as in DATABASES.")
        parser.add_argument(
            "--adopt",
            choices=("move", "new"),
            help="Declare that a copied database replaces the original or is a new one, and exit.",
        )
        parser.add_argument("--once", action="store_true", help="Exit when the outbox is empty.")
        parser.add_argument("--metrics", metavar="HOST:PORT", help="Serve Prometheus metrics.")

    def serve(self, options: dict[str, Any]) -> None:
        backend = find_backend(options["backend"])
        connection = connections[backend.options.get("OUTBOX") or "default"]
        url = _with_settings(options["database_url"] or database_url(connection), connection)
        relay = outbox.Relay(backend.client, url, metrics_address=options["metrics"])
        if options["adopt"] is None:
            relay.run(once=options["once"])
        elif relay.adopt(options["adopt"]):
            self.stdout.write("Relays can now use this database.")
        else:
            self.stdout.write("This database is not a copy, so nothing has changed.")


def _with_settings(url: str, connection: Any) -> str:
    """Add the settings of Django's sessions, unless the URL has its own."""
    given = connection.settings_dict["OPTIONS"]
    names = ("assume_role", "options", "transaction_mode")  # `options` may have the search path
    kept = {name: given[name] for name in names if given.get(name)}
    address, _, query = url.partition("?")
    return f"{address}?{urlencode(kept, quote_via=quote)}&{query}" if kept else url


def database_url(connection: Any) -> str:
    """Return the URL of one of Django's databases."""
    given = connection.get_connection_params()
    if connection.vendor == "sqlite":
        return f"sqlite:///{quote(str(given['database']))}"
    if isinstance(given.get("ssl"), dict):  # MySQL
        given |= {f"ssl_{key}": value for key, value in given.pop("ssl").items()}
    options = {
        key: quote(str(value), safe="")
        for key, value in given.items()
        if isinstance(value, str | int | Path)
    }
    parts = ("user", "password", "host", "port", "dbname" if "dbname" in options else "database")
    address = "{}:{}@{}:{}/{}".format(*[options.pop(part, "") for part in parts])
    return f"{connection.vendor}://{address}?{urlencode(options, safe='%')}"
