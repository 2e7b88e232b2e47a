"""The relay: wait for the election, deliver rows, and start again after any failure."""

import os
import socket
import threading
from contextlib import ExitStack
from typing import Final, Self

from tremula.client.blocking import BlockingClient
from tremula.client.locks.facade import BlockingHeldLock
from tremula.client.stop_signals import on_stop_signal
from tremula.errors import Closed, Forbidden, LockLost, TremulaError, Unauthorized
from tremula.outbox.drivers import OutboxError
from tremula.outbox.metrics import format_metrics, serve_metrics
from tremula.outbox.table import RelayTable, Table
from tremula.outbox.term import Replaced, Term, log

TTL_MS: Final = 10_000  # how long a relay that has crashed stays elected
STANDBY_POLL_S: Final = 0.25
BACKOFF_S_MIN: Final = 0.1
BACKOFF_S_MAX: Final = 5.0
_GRANTS: Final = "a relay needs the grants keys.read:outbox/, keys.write:outbox/ and leases.use"


class Relay:
    """Move the rows of a database's outbox to the cluster. Of several relays, one is active.

    Call `run`, or use it as a context manager, which runs it in a thread. `metrics_address` is a
    HOST:PORT at which it serves Prometheus metrics.
    """

    def __init__(self, client: BlockingClient, url: str, *, metrics_address: str | None = None):
        if not isinstance(client, BlockingClient):
            raise TypeError("a relay needs the blocking client, from tremula.open_client()")
        self.delivered = 0
        self.is_active = False
        self._client = client
        self._url = url
        self._metrics_address = metrics_address
        self._stop = threading.Event()
        self._backoff_s = BACKOFF_S_MIN

    def run(self, *, once: bool = False) -> None:
        """Relay until `stop`, SIGTERM or SIGINT. With `once`, return when the backlog is empty.

        Raises OutboxError if the database or the credentials are unusable at the start. Later
        errors are logged and retried, but `once` raises them.
        """
        with self._start(), on_stop_signal(self.stop):
            self._keep_relaying(once)

    def stop(self) -> None:
        """Make the relay finish its batch and resign. Any thread may call this."""
        self._stop.set()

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
            prefix = _prefix(table.name())
        try:
            self._client.get(f"{prefix}/check", timeout="2s")
            if held := self._client.lock(f"{prefix}/check", ttl_ms=TTL_MS).try_acquire():
                held.release()
        except (Forbidden, Unauthorized) as error:
            raise OutboxError(f"{error}; {_GRANTS}") from error
        except TremulaError as error:  # an application must be able to start without the cluster
            log.warning("%s; trying again", error)
        running = ExitStack()
        if self._metrics_address is not None:
            running.enter_context(serve_metrics(self._metrics_address, self.metrics))
        return running

    def _keep_relaying(self, once: bool = False) -> None:
        while not self._stop.is_set():
            try:
                with RelayTable(self._url) as table:
                    return self._relay(table, once)
            except (Replaced, LockLost):
                log.warning("this relay is no longer active")
            except (OutboxError, TremulaError) as error:
                if once or isinstance(error, Closed):
                    raise
                log.warning("%s; the rows are kept, trying again", error)
            self._stop.wait(self._backoff_s)
            self._backoff_s = min(2 * self._backoff_s, BACKOFF_S_MAX)

    def _relay(self, table: RelayTable, once: bool) -> None:
        """Campaign only while the database responds, so that a relay that is cut off yields."""
        candidate = f"process {os.getpid()} on {socket.gethostname()} for {table.database.label}"
        reported = None
        while not self._stop.is_set():
            name = table.name()
            election = self._client.election(f"{_prefix(name)}/relay")
            if (leader := election.leader()) is None:
                if held := election.campaign(candidate[:256], ttl_ms=TTL_MS).try_acquire():
                    with held:
                        return self._lead(table, name, held, once)
            elif once and not table.status().backlog:
                return
            elif leader.value and leader.value != reported:
                reported = leader.value
                log.info("standing by: the active relay is %s", reported.decode(errors="replace"))
            self._stop.wait(STANDBY_POLL_S)

    def _lead(self, table: RelayTable, name: int, held: BlockingHeldLock, once: bool) -> None:
        table.claim(name, held.token)
        term = Term(self._client, table, held, _prefix(name))
        term.recover()
        log.info("relaying %s as %s", table.database.label, held.name)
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
        finally:
            self.is_active = False


def _prefix(name: int) -> str:
    return f"outbox/{name:016x}"
