"""Open the relay's own connection to a database, in autocommit mode.

The relay sends the rows of an outbox table to the cluster, and then deletes them. Its commits must
be durable whatever the application has configured: the cluster remembers only the latest batches,
so a deleted row that came back after a crash would be delivered twice.
"""

import re
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from tremula.outbox.errors import (
    CREATE_HINT,
    Locked,
    OutboxError,
    is_lock_timeout,
    is_missing_table,
)
from tremula.outbox.urls import (
    INVALID_URL,
    mysql_arguments,
    parse_url,
    refuse_unknown,
    whole_number,
)

TIMEOUT_S: Final = 10  # to connect, for SQLite's lock, or until a silent host counts as lost
LOCK_TIMEOUT_S: Final = 5
READ_TIMEOUT_S: Final = 30
_DRIVERS: Final = {"postgresql": "psycopg", "mysql": "pymysql", "sqlite": "sqlite3"}
# A pooler lends the session to the application between our transactions, so every setting is local.
_POSTGRES_SETTINGS: Final = (
    "SET TRANSACTION ISOLATION LEVEL READ COMMITTED;"
    "SELECT set_config('lock_timeout', '{lock_timeout_s}s', true),"
    # The statistics of a queue are always stale, so insist on the indexes.
    " set_config('enable_sort', 'off', true), set_config('enable_seqscan', 'off', true),"
    " set_config('jit', 'off', true), CASE current_setting('synchronous_commit')"
    " WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END;"
)
_SETTINGS_IN_URL: Final = ("role", "search_path")  # PgBouncer refuses them when connecting


class Database:
    """The database at a URL."""

    def __init__(self, url: str) -> None:
        self.dialect, self._address, self.options = parse_url(url)
        try:
            self.driver: Any = import_module(_DRIVERS[self.dialect])
        except ImportError:
            package = "psycopg[binary]" if self.dialect == "postgresql" else "pymysql[rsa]"
            raise OutboxError(f"the database driver is missing: pip install '{package}'") from None
        self.label = re.sub(r"(?<=://)[^/]*@", "", self._address)  # without credentials

    @property
    def path(self) -> Path:
        """The file of a SQLite database."""
        name = unquote(self._address.removeprefix("sqlite:///"))
        if name.startswith("file:"):
            name = unquote(urlsplit(name).path)
        return Path(name).absolute()

    def connect(self, *, may_create: bool = False) -> Any:
        """Return a DB-API connection. Raises OutboxError."""
        try:
            if self.dialect == "sqlite":
                return self._connect_sqlite(may_create)
            return self._connect_mysql() if self.dialect == "mysql" else self._connect_postgres()
        except self.driver.ProgrammingError, TypeError, ValueError:
            raise OutboxError(f"{INVALID_URL}, and valid values for its options") from None
        except (self.driver.Error, OSError, RuntimeError) as error:
            raise self.explain(error, "check the URL, and that the database is running") from None

    def execute(self, cursor: Any, statement: str, values: Sequence[str] = ()) -> None:
        """Run a statement in its own transaction."""
        if self.dialect != "postgresql":
            cursor.execute(statement, values)
            return
        # One message is one transaction, which ends even if this process is paused.
        message = _POSTGRES_SETTINGS.format(lock_timeout_s=LOCK_TIMEOUT_S)
        for name in self.options.keys() & _SETTINGS_IN_URL:
            message += cursor.mogrify(
                "SELECT set_config(%s, %s, true);", [name, self.options[name]]
            )
        cursor.execute(message + (cursor.mogrify(statement, values) if values else statement))
        while cursor.nextset():
            pass

    def explain(self, error: Exception, hint: str) -> OutboxError:
        """Convert a driver's error."""
        cause = str(error).partition("\n")[0]
        if is_lock_timeout(error):
            return Locked(f"{self.label}: {cause}; end the transaction that locks the outbox")
        hint = CREATE_HINT if is_missing_table(error) else hint
        return OutboxError(f"{self.label}: {cause}; {hint}")

    def _connect_postgres(self) -> Any:
        from tremula.outbox.response_timeout import TimedConnection  # it imports psycopg

        known = [each.keyword.decode() for each in self.driver.pq.Conninfo.get_defaults()]
        refuse_unknown(self.options, [*known, *_SETTINGS_IN_URL, "read_timeout"])
        read_timeout_s = whole_number(self.options, "read_timeout") or READ_TIMEOUT_S
        arguments = {
            "connect_timeout": TIMEOUT_S,
            "keepalives_idle": TIMEOUT_S,
            "tcp_user_timeout": TIMEOUT_S * 1000,
            "client_encoding": "utf8",
            **self.driver.conninfo.conninfo_to_dict(self._address),
            **{name: value for name, value in self.options.items() if name in known},
        }
        connection = TimedConnection.connect(
            **arguments,
            autocommit=True,
            prepare_threshold=None,
            cursor_factory=self.driver.ClientCursor,
        )
        connection.read_timeout_s = read_timeout_s
        return connection

    def _connect_mysql(self) -> Any:
        url = urlsplit(self._address)
        arguments = {
            "host": unquote(url.hostname or ""),
            "port": url.port or 0,
            "user": unquote(url.username or ""),
            "password": unquote(url.password or "").encode(),
            "database": unquote(url.path[1:]),
            "connect_timeout": TIMEOUT_S,
            "read_timeout": READ_TIMEOUT_S,
            **mysql_arguments(self.options),
        }
        connection = self.driver.connect(
            **arguments,
            charset="utf8mb4",
            autocommit=True,
            init_command="SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",  # no gap locks
        )
        has_tls = connection.server_capabilities & self.driver.constants.CLIENT.SSL
        if "ssl" in arguments and not has_tls:  # older versions of PyMySQL continue without it
            connection.close()
            raise OutboxError(f"{self.label} does not offer TLS, which the URL requires")
        connection.query(
            f"SET innodb_lock_wait_timeout = {LOCK_TIMEOUT_S}, lock_wait_timeout = {LOCK_TIMEOUT_S}"
        )
        return connection

    def _connect_sqlite(self, may_create: bool) -> Any:
        if self.path.name == ":memory:" or self.options.get("mode") == "memory":
            raise OutboxError("a relay cannot share an in-memory database; use a file")
        if not (may_create or self.path.exists()):
            raise OutboxError(f"{self.path} does not exist; check the URL, or {CREATE_HINT}")
        connection = self.driver.connect(self.path, timeout=TIMEOUT_S, isolation_level=None)
        # A row with invalid UTF-8 must not fail the whole query.
        connection.text_factory = lambda data: data.decode(errors="surrogateescape")
        connection.execute("PRAGMA synchronous = EXTRA")
        return connection
