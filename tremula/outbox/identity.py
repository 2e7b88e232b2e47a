"""Keep a copied database from being mistaken for the original (docs/adr/0070-outbox-copies.md).

An outbox has a random *name*, which is stored in its database. Under that name the cluster keeps
the election of its relay, its *receipts* (the rows that were delivered but may not be deleted yet),
and its *origin* (the server and database that it lives in).

A dump or a snapshot copies the name too, so a relay compares its location with the origin. The same
database on a restarted or another server is a failover: the relay deletes the rows in the receipts,
and takes a new name. Any other database is a copy, whose rows wait until an operator *adopts* it.
"""

import json
import re
from typing import Final

from tremula.client.blocking import BlockingClient
from tremula.client.facades.locks import BlockingHeldLock
from tremula.effects import Effect, put
from tremula.errors import LockTimeout
from tremula.outbox.errors import OutboxError
from tremula.outbox.origin import OutboxOrigin
from tremula.outbox.table import RelayTable, random_name
from tremula.outbox.term import RelayTerm, Replaced

TTL_MS: Final = 10_000  # how long a relay that has crashed stays elected
ADOPT_HINT: Final = (
    "run `cluster outbox adopt new` if it is a separate database, such as staging, or "
    "`cluster outbox adopt move` if it replaces the original (in Django: "
    "`manage.py tremula_relay --adopt new` or `move`)"
)
COPIED: Final = "copied: the row may belong to the original database"
_COPY_TOKEN: Final = -1  # marks a copy that looks like a replica
_RETIRED: Final = OutboxOrigin("moved")
# Finds the digest of the origin at the end of a value from `candidate`.
_DIGEST: Final = re.compile(r".* \[(\w{12})\]")


class OutboxIdentity:
    """The name and location of an outbox, and the cluster's record of that name, as read once."""

    def __init__(self, client: BlockingClient, table: RelayTable) -> None:
        self._client = client
        self._table = table
        self.name = table.name()
        self.prefix = key_prefix(self.name)
        self.location = table.locate()
        self.election = client.election(f"{self.prefix}/relay")
        self._recorded = self._read_origin()

    def candidate(self, process: str) -> str:
        """Return the value of a process in the election."""
        return f"{process} for {self._table.database.label:.150} [{self.location.origin.digest}]"

    @property
    def has_moved(self) -> bool:
        """Whether the name was last used on another server, or in another database."""
        return self._recorded is not None and self._recorded.digest != self.location.origin.digest

    def refuse_copy(self) -> None:
        """Raise OutboxError if this database is a copy of the recorded origin."""
        if self._recorded is None:
            return
        if self.location.is_copy_of(self._recorded) or self._table.token() == _COPY_TOKEN:
            raise OutboxError(
                f"{self._table.database.label} is a copy of another database that has used this "
                f"cluster, so its rows wait; {ADOPT_HINT}"
            )

    def is_led_elsewhere(self) -> bool:
        """Return whether a relay is elected that reads another database."""
        leader = self.election.leader()
        if leader is None:
            return False
        digest = _DIGEST.fullmatch((leader.value or b"").decode(errors="replace"))
        if digest is not None and digest[1] != self.location.origin.digest:
            return True
        return leader.token != self._table.token()

    def mark_as_copy(self) -> None:
        self._table.claim(self.name, _COPY_TOKEN)

    def confirm(self, held: BlockingHeldLock) -> None:
        """After an election, check the record again, or write the first one."""
        self._recorded = self._read_origin()
        self.refuse_copy()
        if self._recorded is None:
            self._commit(held, _record(self.name, self.location.origin))

    def begin_term(self, held: BlockingHeldLock) -> RelayTerm:
        """Take the table over after an election, and delete the rows that were delivered before."""
        self._table.claim(self.name, held.token)
        term = RelayTerm(self._client, self._table, held, self.prefix)
        term.recover()
        return term

    def take_new_name(self, held: BlockingHeldLock, *effects: Effect) -> None:
        """Delete the rows in the receipts, and give the outbox a new name.

        The old server may still be running, and keeps the old name.
        """
        if self.begin_term(held).locked:
            raise OutboxError("delivered rows are locked; end the transaction that locks them")
        name = random_name()
        self._commit(held, _record(name, self.location.origin), *effects)
        self._table.rename(name)

    def adopt_as_move(self) -> None:
        """Continue the original's work. From now on, the original counts as the copy."""
        lock = self.election.campaign(
            self.candidate("adopt"), ttl=f"{TTL_MS}ms", timeout=f"{2 * TTL_MS}ms"
        )
        try:
            with lock as held:
                self.take_new_name(held, _record(self.name, _RETIRED))
        except LockTimeout, Replaced:
            raise OutboxError("the original database has an active relay; stop it first") from None

    def adopt_as_new(self) -> None:
        """Separate from the original, which delivers the rows that were copied."""
        self.mark_as_copy()
        self._table.set_all_aside(COPIED)
        name = random_name()
        self._client.request(*_record(name, self.location.origin))
        self._table.rename(name)

    def _commit(self, held: BlockingHeldLock, *effects: Effect) -> None:
        """Apply effects only if this relay is still elected. Otherwise raise Replaced."""
        is_active, _ = self._client.txn([held.fence], effects)
        if not is_active:
            raise Replaced

    def _read_origin(self) -> OutboxOrigin | None:
        key = f"{self.prefix}/origin"
        entry = self._client.get(key)
        if entry is None:
            return None
        try:
            fields = json.loads(entry.value or b"")
            return OutboxOrigin(*[str(fields[name]) for name in OutboxOrigin._fields])
        except LookupError, TypeError, ValueError:
            raise OutboxError(f"another program has overwritten {key}; delete it") from None


def key_prefix(name: int) -> str:
    return f"outbox/{name:016x}"


def _record(name: int, origin: OutboxOrigin) -> Effect:
    return put(f"{key_prefix(name)}/origin", origin.encode())
