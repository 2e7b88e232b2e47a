"""The queries of the relay and the operator on the table `tremula_outbox`.

Each row is a write that the relay must send to the cluster, and then delete. The column `error` has
its state: NULL while it waits, a text that begins with POSTPONED if the relay will try again, and
any other text if it was refused and waits for an operator.

An elected relay stores its fencing token in `tremula_outbox_relay`. Its scans and updates require
that token, so they match nothing once another relay has taken over.
"""

import hashlib
import secrets
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any, Final, NamedTuple, Self

from tremula.limits.keys import OUTBOX_ERROR_BYTES_MAX, OUTBOX_SCAN_ROWS_MAX
from tremula.outbox.drivers import Database
from tremula.outbox.errors import OutboxError
from tremula.outbox.origin import Location, locate
from tremula.outbox.statements import DIALECTS, HIDES_ROWS, NOTIFIES, create_missing
from tremula.values.encoding import shorten

POSTPONED: Final = "postponed: "  # begins the error of a row that the relay will try again
POLL_S: Final = 0.05
LISTEN_S: Final = 0.5  # Postgres is polled too, because its trigger may be disabled
_SMALL_ROW_BYTES: Final = 2_048  # a scan leaves out larger effects, which bounds its memory
_REFUSED: Final = f"substr(error, 1, {len(POSTPONED)}) <> '{POSTPONED}'"

Row = Sequence[Any]  # begins with the id and the nonce, which identify a row forever


class Status(NamedTuple):
    """The row counts of an outbox."""

    backlog: int  # the rows that wait for delivery
    oldest_age_ms: int  # the age of the oldest waiting row
    refused: int  # the rows that were set aside


class RefusedRow(NamedTuple):
    """A row that was set aside or postponed, with the first 1,000 bytes of its effect."""

    id: int  # the row's id, for `retry`
    created_ms: int  # the Unix time of its insert
    error: str  # the reason
    effect: str  # the start of its JSON text


class Table:
    """The outbox of the database at a URL, for one thread. Every method may raise OutboxError."""

    def __init__(self, url: str) -> None:
        self.database = Database(url)
        self._sql = DIALECTS[self.database.dialect]
        self._connection: Any = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def create(self) -> None:
        """Create the tables of the outbox and the inbox, unless they exist.

        Processes may call this concurrently. If nothing is missing, it takes no lock on a table,
        and needs no privilege to create one.
        """
        with self:
            self._connection = self._connection or self.database.connect(may_create=True)
            for statement in create_missing(self.database.dialect, self._query):
                self._change(statement)

    def status(self) -> Status:
        """Count the rows."""
        self.refuse_hidden_rows()
        ((rows, refused, age_ms),) = self._query(
            f"SELECT count(*), count(CASE WHEN {_REFUSED} THEN 1 END), {self._sql.now_ms}"
            f" - min(CASE WHEN {_REFUSED} THEN NULL ELSE created_ms END) FROM tremula_outbox"
        )
        return Status(rows - refused, max(int(age_ms or 0), 0), refused)

    def refused(self, limit: int = 100) -> list[RefusedRow]:
        """Return the oldest rows that were set aside or postponed."""
        self.refuse_hidden_rows()
        rows = self._query(
            "SELECT id, created_ms, error, substr(effect, 1, 1000) FROM tremula_outbox"
            f" WHERE error IS NOT NULL ORDER BY id LIMIT {limit:d}"
        )
        # SQLite may hold blobs and invalid UTF-8.
        return [
            RefusedRow(row_id, created_ms, error, shorten(str(effect), 1000))
            for row_id, created_ms, error, effect in rows
        ]

    def retry(self, ids: Iterable[int] | None = None) -> int:
        """Return these refused rows, or all, to the backlog. Return their number."""
        self.refuse_hidden_rows()
        chosen = "" if ids is None else f" AND {self._is_in('id', ids)}"
        return self._change(f"UPDATE tremula_outbox SET error = NULL WHERE {_REFUSED}{chosen}")

    def refuse_hidden_rows(self) -> None:
        """Raise unless this role sees every row."""
        if self.database.dialect == "postgresql" and self._query(f"SELECT {HIDES_ROWS}")[0][0]:
            raise OutboxError(
                "row-level security may hide rows of tremula_outbox from this role; give it "
                "BYPASSRLS, or a policy with USING (true)"
            )

    def _is_in(self, column: str, numbers: Iterable[int]) -> str:
        listed = str([*map(int, numbers)])[1:-1] or "NULL"
        if self.database.dialect == "postgresql":  # it parses one array much faster than a list
            return f"{column} = ANY('{{{listed}}}')"
        return f"{column} IN ({listed})"

    def _query(self, statement: str) -> Sequence[Any]:
        with self._cursor() as cursor:
            self.database.execute(cursor, statement)
            return list(cursor.fetchall())

    def _change(self, statement: str, *values: str) -> int:
        with self._cursor() as cursor:
            self.database.execute(cursor, statement, values)
            return int(cursor.rowcount)

    @contextmanager
    def _cursor(self) -> Iterator[Any]:
        self._connection = self._connection or self.database.connect()
        try:
            with closing(self._connection.cursor()) as cursor:
                yield cursor
        except self.database.driver.Error as error:
            hint = "check that the database is running, and lets this user change tremula_outbox*"
            raise self.database.explain(error, hint) from None


def random_name() -> int:
    return secrets.randbits(63)


class RelayTable(Table):
    """The outbox as a relay uses it. Only the last relay to `claim` it can scan and mark rows."""

    _claim = "false"
    _is_listening = False

    def name(self) -> int:
        """Return the random name that distinguishes this outbox from those of other databases."""
        self._query("SELECT id, nonce, effect, error FROM tremula_outbox WHERE false")
        while not (rows := self._query("SELECT name FROM tremula_outbox_relay")):
            is_mysql = self.database.dialect == "mysql"
            self._change(
                f"INSERT INTO tremula_outbox_relay VALUES (1, {self._first_name()}, 0)"
                + (" ON DUPLICATE KEY UPDATE id = 1" if is_mysql else " ON CONFLICT DO NOTHING")
            )
        return int(rows[0][0])

    def _first_name(self) -> int:
        """Derive the name from the oldest row, so that a copy with that row gets the same name."""
        rows = self._query(
            "SELECT nonce, created_ms FROM tremula_outbox WHERE error IS NULL ORDER BY id LIMIT 1"
        )
        if not rows:
            return random_name()
        nonce, created_ms = rows[0]
        digest = hashlib.sha256(f"{nonce} {created_ms}".encode()).digest()
        return int.from_bytes(digest[:8]) >> 1  # a BIGINT is signed

    def claim(self, name: int, token: int) -> None:
        """Store the fencing token of the relay that has won the election for this name."""
        self._change(f"UPDATE tremula_outbox_relay SET token = {token} WHERE name = {name}")
        self._claim = f"name = {name} AND token = {token}"

    @property
    def _is_claimed(self) -> str:
        # MySQL would turn EXISTS into a join, which waits for the rows of open transactions.
        return f"(SELECT count(*) FROM tremula_outbox_relay WHERE {self._claim}) = 1"

    def token(self) -> int | None:
        token: int | None = self._query("SELECT max(token) FROM tremula_outbox_relay")[0][0]
        return token

    def rename(self, name: int) -> None:
        self._change(
            f"UPDATE tremula_outbox_relay SET name = {name}, token = 0 WHERE {self._claim}"
        )

    def locate(self) -> Location:
        return locate(self.database, self._query)

    def listen(self) -> None:
        """Ask Postgres for notifications, unless a pooler would pass them to the application."""
        if self.database.dialect == "postgresql":
            ((pid, notifies),) = self._query(f"SELECT pg_backend_pid(), {NOTIFIES}")
            if notifies and pid == self._connection.info.backend_pid:  # a pooler makes one up
                self._change("LISTEN tremula_outbox")
                self._is_listening = True

    def is_claimed(self) -> bool:
        return bool(self._query(f"SELECT {self._is_claimed}")[0][0])

    def scan(self, without: Sequence[Row] = ()) -> Sequence[Row]:
        """Return the first rows of the backlog: id, nonce, size, and the effect if it is small.

        Every scan starts at the lowest id, because a transaction may commit long after it took one.
        """
        size = self._sql.effect_bytes
        return self._query(
            f"SELECT id, nonce, {size}, CASE WHEN {size} <= {_SMALL_ROW_BYTES} THEN effect END"
            f" FROM tremula_outbox WHERE error IS NULL AND {self._is_claimed}"
            f" AND NOT ({self._is_one_of(without) if without else 'false'})"
            f" ORDER BY id LIMIT {OUTBOX_SCAN_ROWS_MAX}"
        )

    def read(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Read scanned rows again, with effects of any size."""
        columns = f"id, nonce, {self._sql.effect_bytes}, effect"
        return sorted(
            self._query(f"SELECT {columns} FROM tremula_outbox WHERE {self._is_one_of(rows)}")
        )

    def delete(self, rows: Sequence[Row]) -> None:
        """Delete delivered rows. This is safe for any relay at any time."""
        if not rows:
            return
        target = "tremula_outbox" if self.database.dialect == "mysql" else ""
        deleted = self._change(
            f"DELETE {target} FROM {self._sql.by_id} WHERE {self._is_one_of(rows)}"
        )
        if deleted < len(rows) and self.read(rows):  # they would be delivered again and again
            raise OutboxError("a trigger or policy prevents deletes in tremula_outbox; remove it")

    def delete_unlocked(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Delete the delivered rows that no other transaction has locked, and return the rest."""
        select = f"SELECT id, nonce FROM {self._sql.by_id} WHERE {self._is_one_of(rows)}"
        self.delete(self._query(f"{select} FOR UPDATE SKIP LOCKED"))
        return self._query(select)

    def mark(self, rows: Sequence[Row], error: str) -> None:
        """Take rows out of the scans."""
        placeholder = "?" if self.database.dialect == "sqlite" else "%s"
        self._change(
            f"UPDATE {self._sql.by_id} SET error = {placeholder}"
            f" WHERE {self._is_one_of(rows)} AND {self._is_claimed}",
            shorten(error, OUTBOX_ERROR_BYTES_MAX),
        )

    def set_all_aside(self, error: str) -> None:
        self.resume_postponed()
        while rows := self.scan():
            self.mark(rows, error)

    def resume_postponed(self) -> None:
        self._change(
            f"UPDATE tremula_outbox SET error = NULL WHERE NOT ({_REFUSED}) AND {self._is_claimed}"
        )

    def wait(self, *, is_idle: bool) -> None:
        """Consume the notifications so far. If `is_idle`, wait until there may be new rows."""
        if self._is_listening:
            with self._cursor():
                list(self._connection.notifies(timeout=LISTEN_S * is_idle, stop_after=1))
        elif is_idle:
            time.sleep(POLL_S)

    def _is_one_of(self, rows: Sequence[Row]) -> str:
        """Return the SQL condition that selects exactly these rows."""
        ids, nonces = [row[0] for row in rows], self._is_in("nonce", [row[1] for row in rows])
        # A dense range costs half as much, but MySQL would wait for the uncommitted rows in it.
        if self.database.dialect != "mysql" and max(ids) - min(ids) < 2 * len(ids):
            return f"id BETWEEN {min(ids):d} AND {max(ids):d} AND {nonces}"
        return f"{self._is_in('id', ids)} AND {nonces}"
