"""Open the relay's own connection to a database, in autocommit mode.

Its commits must be durable whatever the application has chosen: a row that came back after its
receipt was replaced would be delivered twice.
"""

import re
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

TIMEOUT_S: Final = 10  # to connect, for a lock, or until a silent host counts as lost
CREATE_HINT: Final = (
    "create the tables with `cluster outbox init`, `outbox.Table(url).create()`, or "
    '`manage.py migrate` with "tremula.django" in INSTALLED_APPS'
)
_SCHEME: Final = re.compile(r"(postgres|postgresql|mysql|mariadb|sqlite(?=[+\w]*:///))(\+\w+)?://")
_ALIASES: Final = {"postgres": "postgresql", "mariadb": "mysql"}
_DRIVERS: Final = {"postgresql": "psycopg", "mysql": "pymysql", "sqlite": "sqlite3"}
_INVALID_URL: Final = (
    "expected a database URL like postgresql://USER@HOST/NAME, mysql://USER@HOST/NAME or "
    "sqlite:///FILE, with any special characters percent-encoded"
)


class OutboxError(Exception):
    """The outbox cannot be used. The message says what to do."""


class Database:
    """The database at a URL. SQLAlchemy's `+driver` in the scheme is ignored."""

    def __init__(self, url: str) -> None:
        # Errors never quote the URL. A driver may quote a password that it has split wrongly.
        if not isinstance(url, str) or (scheme := _SCHEME.match(url)) is None:
            raise OutboxError(_INVALID_URL)
        self.dialect: str = _ALIASES.get(scheme[1], scheme[1])
        self._url = f"{self.dialect}://{url[scheme.end() :]}"
        if self.dialect != "sqlite" and re.search("[/@].*@", url[scheme.end() :]):
            raise OutboxError(_INVALID_URL)
        try:
            self.driver: Any = import_module(_DRIVERS[self.dialect])
        except ImportError:
            package = "psycopg[binary]" if self.dialect == "postgresql" else "pymysql[rsa]"
            raise OutboxError(f"the database driver is missing: pip install '{package}'") from None
        self.label = re.sub(r"(?<=://)[^/]*@|\?.*", "", self._url)  # without credentials

    def connect(self, *, may_create: bool = False) -> Any:
        """Return a DB-API connection. Raises OutboxError."""
        try:
            if self.dialect == "sqlite":
                return self._connect_sqlite(may_create)
            return self._connect_mysql() if self.dialect == "mysql" else self._connect_postgres()
        except (self.driver.ProgrammingError, TypeError, ValueError):
            raise OutboxError(f"{_INVALID_URL}, and only options that the driver knows") from None
        except (self.driver.Error, OSError, RuntimeError) as error:
            raise self.explain(error, "check the URL, and that the database is running") from None

    def explain(self, error: Exception, hint: str) -> OutboxError:
        """Convert a driver's error."""
        cause = str(error).partition("\n")[0]
        hint = CREATE_HINT if is_missing_table(error) else hint
        return OutboxError(f"{self.label}: {cause}; {hint}")

    def _connect_postgres(self) -> Any:
        options = {
            "connect_timeout": TIMEOUT_S,
            "keepalives_idle": TIMEOUT_S,
            "tcp_user_timeout": TIMEOUT_S * 1000,
            "client_encoding": "utf8",
        } | self.driver.conninfo.conninfo_to_dict(self._url)
        # A prepared plan for an empty table would be kept when a backlog builds up.
        connection = self.driver.connect(**options, autocommit=True, prepare_threshold=None)
        connection.execute(
            "SET default_transaction_isolation = 'read committed';"
            # The statistics of a queue are always stale, so insist on the indexes.
            "SET enable_sort = off; SET enable_seqscan = off; SET jit = off;"
            "SELECT set_config('synchronous_commit', 'on', false)"
            " WHERE current_setting('synchronous_commit') = 'off'"
        )
        return connection

    def _connect_mysql(self) -> Any:
        url = urlsplit(self._url)
        options: dict[str, Any] = {"connect_timeout": TIMEOUT_S, "read_timeout": 6 * TIMEOUT_S}
        options |= {name: int(text) if text.isdigit() else text for name, text in parse_qsl(url[3])}
        return self.driver.connect(
            **options | {"charset": "utf8mb4"},
            host=url.hostname,
            port=url.port or 0,
            user=unquote(url.username or ""),
            password=unquote(url.password or "").encode(),
            database=unquote(url.path[1:]),
            autocommit=True,
            init_command="SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",  # no gap locks
        )

    def _connect_sqlite(self, may_create: bool) -> Any:
        path = Path(unquote(self.label.removeprefix("sqlite:///"))).absolute()
        if path.name == ":memory:":
            raise OutboxError("a relay cannot share an in-memory database; use a file")
        if not (may_create or path.exists()):
            raise OutboxError(f"{path} does not exist; check the URL, or {CREATE_HINT}")
        connection = self.driver.connect(path, timeout=TIMEOUT_S, isolation_level=None)
        # A row with invalid UTF-8 must not fail the whole query.
        connection.text_factory = lambda data: data.decode(errors="surrogateescape")
        connection.execute("PRAGMA synchronous = EXTRA")
        return connection


def is_missing_table(error: BaseException | None) -> bool:
    """Return whether a driver's error, or one that wraps it, is about a missing table."""
    return error is not None and (
        getattr(error, "sqlstate", getattr(error, "pgcode", None)) == "42P01"
        or error.args[:1] == (1146,)  # MySQL
        or str(error).startswith("no such table")  # SQLite has no code for it
        or is_missing_table(error.__cause__)
    )
