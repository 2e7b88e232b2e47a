"""Requests that download a backup."""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from tremula.requests.row import BOUNDED, QUERY, Request

if TYPE_CHECKING:
    from tremula.requests.types import backups as t
    from tremula.requests.types.base import Count

_request = partial(Request, permission="admin", growth=BOUNDED, is_local=True, gets_caller=True)


@_request("backup.start", QUERY, "cluster.features.backup.admin:start")
def backup_start(local: bool | None = None) -> None:
    """Start a backup for this connection. It has every write that was acknowledged before, unless
    `local` is set."""


@_request("backup.read", QUERY, "cluster.features.backup.admin:read")
def backup_read(number: Count) -> t.BackupChunk:
    """Return a chunk of this connection's backup. Chunks are read in order, from 0. Together they
    are the body of a backup file, to which the client adds the first two lines and the checksum."""


@_request("backup.finish", QUERY, "cluster.features.backup.admin:finish")
def backup_finish() -> None:
    """Confirm that the whole backup is stored, so that the node reports it as its newest."""
