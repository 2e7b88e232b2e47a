"""The relay: wait for the election, deliver rows, and start again after any failure.

An application writes rows to the outbox table in its own transactions, and a relay sends them to
the cluster. Of several relays, the elected one delivers (`_lead`), and the others stand by.
`RelayTerm` does the delivery, from an election to the first error.

The election goes by the outbox's *name*, a random number in the database. A copy of the database
has the same name, so each relay keeps checking with `OutboxIdentity` which database it has reached.
"""

import os
import socket
import threading
import time
from contextlib import ExitStack
from typing import Final, Literal, Self

from tremula.client.api.jobs.stop_signals import on_stop_signal
from tremula.client.blocking import BlockingClient
from tremula.errors import Closed, Forbidden, LockLost, TremulaError, Unauthorized
from tremula.outbox.errors import OutboxError
from tremula.outbox.identity import ADOPT_HINT, TTL_MS, OutboxIdentity, key_prefix
from tremula.outbox.metrics import format_metrics, serve_metrics
from tremula.outbox.table import RelayTable, Table
from tremula.outbox.term import RelayTerm, Replaced, log

LOCATE_S: Final = 1.0  # a pooler can switch servers, and a file be replaced, under a connection
# A standby checks this often whether the elected relay reads another database. One that has merely
# crashed has lost the election by then.
ELSEWHERE_S: Final = 1.5 * TTL_MS / 1000
COPY_AFTER_S: Final = 300.0  # no failover leaves two servers writable for so long
STANDBY_POLL_S: Final = 0.25
BACKOFF_S_MIN: Final = 0.1
BACKOFF_S_MAX: Final = 5.0
_GRANTS: Final = "a relay needs the grants keys.read:outbox/, keys.write:outbox/ and leases.use"
_SQLITE_ADVICE: Final = (
    'while the relay writes, a SQLite transaction that has read first fails with "database is '
    'locked"; begin transactions with BEGIN IMMEDIATE (in Django: "OPTIONS": {"transaction_mode": '
    '"IMMEDIATE"}); ?transaction_mode=immediate in the relay\'s URL turns off this warning'
)


class Relay:
    """Move the rows of a database's outbox to the cluster. Of several relays, one is active.

    Call `run`, or use it as a context manager, which runs it in a thread. `metrics_address` is a
    HOST:PORT at which it serves Prometheus metrics.
    """

    def __init__(self, client: BlockingClient, url: str, *, metrics_address: str | None = None):
        if not isinstance(client, BlockingClient):
            raise TypeError("a relay needs the blocking client, from tremula.open_client()")
        self.delivered: int = 0  # the number of rows that this relay has delivered
        self.is_active: bool = False  # whether it is the elected relay
        self._client = client
        self._url = url
        self._metrics_address = metrics_address
        self._stop = threading.Event()
        self._backoff_s = BACKOFF_S_MIN

    def run(self, *, once: bool = False) -> None:
        """Relay until `stop`, SIGTERM or SIGINT. With `once`, return when the backlog is empty.

        Raises OutboxError if the database or the credentials are unusable at the start, or the
        database is a copy. Later errors are logged and retried, but `once` raises them.
        """
        with self._start(), on_stop_signal(self.stop):
            self._keep_relaying(once)

    def stop(self) -> None:
        """Make the relay finish its batch and resign. Any thread may call this."""
        self._stop.set()

    def adopt(self, kind: Literal["move", "new"]) -> bool:
        """Let relays use a copy of a database. Return False, and change nothing, if it is no copy.

        After a "move", the copy replaces the original, whose relays must have stopped. A "new"
        database exists beside the original, so the rows that it has now are set aside.
        """
        if kind not in ("move", "new"):
            raise ValueError(f'expected "move" or "new", got {kind!r}')
        with RelayTable(self._url) as table:
            identity = OutboxIdentity(self._client, table)
            if not (identity.has_moved or identity.is_led_elsewhere()):
                return False
            if kind == "move":
                identity.adopt_as_move()
            else:
                identity.adopt_as_new()
            return True

    def metrics(self) -> str:
        """Query the database, and return the metrics in Prometheus' text format."""
        with Table(self._url) as table:
            return format_metrics(table.status(), self.is_active, self.delivered)

    def __enter__(self) -> Self:
        self._stop.clear()
        self._running = self._start()
        thread = threading.Thread(target=self._keep_relaying, name="tremula-outbox", daemon=True)
        thread.start()
        self._running.callback(thread.join)
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()
        self._running.close()

    def _start(self) -> ExitStack:
        """Report a wrong setup to the caller, and start the metrics server."""
        with RelayTable(self._url) as table:
            self._check_cluster(table)
            table.refuse_hidden_rows()
            mode = table.database.options.get("transaction_mode", "").lower()
            if table.database.dialect == "sqlite" and mode not in ("immediate", "exclusive"):
                log.warning(_SQLITE_ADVICE)
        running = ExitStack()
        if self._metrics_address is not None:
            running.enter_context(serve_metrics(self._metrics_address, self.metrics))
        return running

    def _check_cluster(self, table: RelayTable) -> None:
        key = f"{key_prefix(table.name())}/check"
        try:
            self._client.get(key, timeout="2s")
            if held := self._client.lock(key, ttl=f"{TTL_MS}ms").try_acquire():
                held.release()
            OutboxIdentity(self._client, table).refuse_copy()
        except (Forbidden, Unauthorized) as error:
            raise OutboxError(f"{error}; {_GRANTS}") from error
        except TremulaError as error:  # an application must be able to start without the cluster
            log.warning("%s; trying again", error)

    def _keep_relaying(self, once: bool = False) -> None:
        while not self._stop.is_set():
            try:
                with RelayTable(self._url) as table:
                    return self._relay(table, once)
            except Replaced, LockLost:
                log.warning("this relay is no longer active")
            except (OutboxError, TremulaError) as error:
                if once or isinstance(error, Closed):
                    raise
                log.warning("%s; the rows are kept, trying again", error)
            self._stop.wait(self._backoff_s)
            self._backoff_s = min(2 * self._backoff_s, BACKOFF_S_MAX)

    def _relay(self, table: RelayTable, once: bool) -> None:
        """Campaign only while the database responds, so that a relay that is cut off yields."""
        while not self._stop.is_set():
            identity = OutboxIdentity(self._client, table)
            identity.refuse_copy()
            if identity.location.is_read_only:
                raise OutboxError(f"{table.database.label} is read-only; connect to the primary")
            table.refuse_hidden_rows()
            candidate = identity.candidate(f"process {os.getpid()} on {socket.gethostname()}")
            held = identity.election.campaign(candidate, ttl=f"{TTL_MS}ms").try_acquire()
            if held is None:
                self._stand_by(table, identity, once)
                if once and not table.status().backlog:
                    return
                continue
            with held:
                identity.confirm(held)
                if not identity.has_moved:
                    return self._lead(table, identity, identity.begin_term(held), once)
                log.info("%s has restarted or failed over", table.database.label)
                identity.take_new_name(held)

    def _stand_by(self, table: RelayTable, identity: OutboxIdentity, once: bool) -> None:
        """Wait until the elected relay or the name changes, or `once` has nothing left to do."""
        leader = identity.election.leader()
        if leader is None:
            return
        candidate = (leader.value or b"").decode(errors="replace")
        log.info("standing by: the active relay is %s", candidate)
        began = checked = time.monotonic()
        while not self._stop.wait(STANDBY_POLL_S):
            if identity.election.leader() != leader or table.name() != identity.name:
                return
            if once and not table.status().backlog:
                return
            if time.monotonic() - checked < ELSEWHERE_S:
                continue
            checked = time.monotonic()
            if table.locate().origin != identity.location.origin:
                return
            if identity.is_led_elsewhere():
                if identity.has_moved and checked - began > COPY_AFTER_S:
                    identity.mark_as_copy()
                    return
                problem = (
                    f"the rows of {table.database.label} wait, because {candidate} relays another "
                    f"database with the same name; for the one that is a copy, {ADOPT_HINT}"
                )
                if once:
                    raise OutboxError(problem)
                log.warning("%s", problem)

    def _lead(
        self, table: RelayTable, identity: OutboxIdentity, term: RelayTerm, once: bool
    ) -> None:
        table.listen()
        log.info("relaying %s as %s/relay", table.database.label, identity.prefix)
        located = time.monotonic()
        self.is_active = True
        try:
            while not self._stop.is_set():
                is_idle = True
                for count in term.deliver(self._stop):
                    self.delivered += count
                    is_idle = False
                self._backoff_s = BACKOFF_S_MIN
                if once and is_idle:
                    return
                table.wait(is_idle=is_idle)
                if time.monotonic() - located > LOCATE_S:
                    location = table.locate()
                    if location.is_read_only or location.origin != identity.location.origin:
                        raise Replaced
                    located = time.monotonic()
        finally:
            self.is_active = False
