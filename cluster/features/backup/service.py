"""The backups of one node: its clients' downloads, its schedule, and the reports on both."""

from collections.abc import Iterator
from typing import Any, Final

import trio

from cluster.core.metrics.registry import NodeMetrics
from cluster.core.node.node import Node
from cluster.core.server.caller import Caller
from cluster.core.system.findings import Finding
from cluster.features.backup.capture import Capture
from cluster.features.backup.download import Download
from cluster.features.backup.records import NEWEST, BackupRecords
from cluster.features.backup.schedule import BackupSchedule
from tremula.errors import Overloaded, Rejected

BACKUP_DOWNLOADS_MAX: Final = 2


class Backups:
    """Runs a node's backups."""

    def __init__(self, node: Node, records: BackupRecords) -> None:
        self.records = records
        self._node = node
        self._nursery: trio.Nursery  # set by `run`
        self._running: set[Capture] = set()
        self._downloads: dict[Download, None] = {}  # until they have released their copies
        self._schedule = None
        if node.config.backup is not None:
            self._schedule = BackupSchedule(node, node.config.backup, records, self._running)

    async def run(self) -> None:
        """Run the schedule and the downloads until cancelled."""
        async with trio.open_nursery() as self._nursery:
            if self._schedule is not None:
                self._nursery.start_soon(self._schedule.run)
            await trio.sleep_forever()

    def start_download(self, caller: Caller) -> None:
        """Start a backup in place of this connection's earlier one. Raises DefiniteError."""
        for earlier in self._downloads:
            earlier.is_dropped |= earlier.caller is caller
        if len(self._downloads) >= BACKUP_DOWNLOADS_MAX:
            raise Overloaded("the node's list of running backups", BACKUP_DOWNLOADS_MAX)
        download = Download(self._node, caller, Capture(self._node, self._running))
        self._downloads[download] = None
        self._nursery.start_soon(self._run_download, download)

    async def _run_download(self, download: Download) -> None:
        await download.run(self.records)
        del self._downloads[download]

    def download_of(self, caller: Caller) -> Download:
        """Return the backup of a connection. Raises Rejected."""
        for download in self._downloads:
            if download.caller is caller and not download.is_dropped:
                return download
        idle_s = self._node.config.limits.client.backup_idle_s
        detail = (
            f"its connection was lost, or it was not read for {idle_s:g} s. If the node has "
            "restarted, for example to repair its state, `cluster doctor` says why"
        )
        raise Rejected("unknown_backup", detail)

    def status(self) -> dict[str, Any]:
        """Return the `backup` field of the node's status."""
        newest_ms, settings = self.records.time_ms(NEWEST), self._node.config.backup
        age_ms = None if newest_ms is None else max(0, self._node.wall_ms() - newest_ms)
        return {"age_ms": age_ms, "interval_ms": settings and settings.interval_ms}

    def findings(self) -> Iterator[Finding]:
        """Report a failing schedule. cluster/features/support/diagnosis.py compares the ages of all
        nodes."""
        if self._schedule and self._schedule.problem:
            detail = f"the scheduled backup failed: {self._schedule.problem}"
            yield Finding("backup", "warning", detail, "Remove the cause. The node tries again.")

    async def file_findings(self) -> list[Finding]:
        """Report a scheduled backup whose file is gone."""
        if self._schedule is None or not await self._schedule.is_file_missing():
            return []
        detail = f"the newest scheduled backup is missing from {self._schedule.settings.directory}"
        remedy = "Unless it was moved to a safe place, run `cluster backup create FILE`."
        return [Finding("backup", "warning", detail, remedy)]

    def publish_metrics(self, metrics: NodeMetrics) -> None:
        def seconds(field: str) -> dict[tuple[str, ...], float]:
            value_ms = self.status()[field]
            return {} if value_ms is None else {(): value_ms / 1000}

        metrics.sample("tremula_backup_age_seconds", lambda: seconds("age_ms"))
        metrics.sample("tremula_backup_interval_seconds", lambda: seconds("interval_ms"))
        metrics.sample("tremula_backup_failures_total", lambda: {(): self.records.failures})
