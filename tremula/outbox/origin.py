"""Tell a database from its copies and its replicas (docs/adr/0070-outbox-copies.md).

An outbox relay may continue on a replica after a failover. On a copy, such as a dump that was
restored for staging, it would deliver the original's rows again. So each kind of database is asked
for identifiers that replication keeps, and a restore changes.
"""

import hashlib
import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from tremula.outbox.drivers import Database
from tremula.outbox.errors import OutboxError

_Query = Callable[[str], Sequence[Any]]


class OutboxOrigin(NamedTuple):
    """The database that stores an outbox. The cluster keeps this for each name."""

    database: str  # the same in a replica
    server: str = ""  # differs in a replica
    created: str = ""  # of MySQL's table: the same in a replica, unless that began as a dump

    @property
    def digest(self) -> str:
        return hashlib.sha256(f"{self.database} {self.server}".encode()).hexdigest()[:12]

    def encode(self) -> str:
        return json.dumps(self._asdict())


class Location(NamedTuple):
    """The server and database that a connection has reached."""

    origin: OutboxOrigin
    is_read_only: bool = False
    replicated: str = ""  # MySQL's executed GTIDs, which name the servers that they came from

    def is_copy_of(self, recorded: OutboxOrigin) -> bool:
        if self.origin.database != recorded.database:
            return True
        is_replica = self.origin.created == recorded.created or recorded.server in self.replicated
        return self.origin.server != recorded.server and not is_replica


def locate(database: Database, query: _Query) -> Location:
    """Identify a database, without any special privilege."""
    if database.dialect == "postgresql":
        return _locate_postgres(query)
    if database.dialect == "mysql":
        return _locate_mysql(query)
    try:  # containers see one file under different paths and device numbers
        return Location(OutboxOrigin(f"inode {database.path.stat().st_ino}"))
    except OSError as error:
        raise OutboxError(f"{database.label}: {error.strerror}; check the URL") from None


def _locate_postgres(query: _Query) -> Location:
    # Only the start time distinguishes two servers that were started from one disk snapshot.
    ((database, started, is_read_only, may_identify),) = query(
        "SELECT oid || '/' || 'tremula_outbox_relay'::regclass::oid,"
        " extract(epoch FROM pg_postmaster_start_time())::text,"
        " current_setting('transaction_read_only')::bool,"
        " has_function_privilege('pg_control_system()', 'execute')"
        " FROM pg_database WHERE datname = current_database()"
    )
    system = query("SELECT system_identifier FROM pg_control_system()")[0][0] if may_identify else 0
    return Location(OutboxOrigin(f"{system}/{database}", started), is_read_only)


def _locate_mysql(query: _Query) -> Location:
    ((database, version, server_id, is_read_only, created),) = query(
        "SELECT database(), version(), @@server_id, @@read_only,"
        " (SELECT unix_timestamp(create_time) FROM information_schema.tables"
        " WHERE table_schema = database() AND table_name = 'tremula_outbox_relay')"
    )
    if "MariaDB" in version:  # it has no UUID, and takes creation times from local files
        return Location(OutboxOrigin(database, str(server_id)), is_read_only not in (0, "OFF"))
    ((server, replicated),) = query("SELECT @@server_uuid, @@global.gtid_executed")
    return Location(OutboxOrigin(database, server, str(created)), bool(is_read_only), replicated)
