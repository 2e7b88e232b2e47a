"""The requests with which `cluster doctor` checks a node."""

from __future__ import annotations

from collections.abc import Awaitable, Iterator
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import apsw
import trio

from cluster.core.machine import state
from cluster.core.machine.corruption import (
    RECOVERY_ADVICE,
    REPAIR_ADVICE,
    CorruptState,
    translate_errors,
)
from cluster.core.machine.idempotency import count_full_callers
from cluster.core.node.token_findings import certificate_role_finding
from cluster.core.raft.log import StorageFailed
from cluster.core.server.reads import read_in_thread
from cluster.core.storage.storage import Hash
from cluster.core.system.blocking import cancellation_check
from cluster.core.system.file_permissions import permission_findings
from cluster.core.system.findings import PAUSED, Check, Finding
from pubsub import history
from tremula.errors import Overloaded

if TYPE_CHECKING:
    from cluster.core.node.node import Node

_INCOMPLETE = Finding("damage", "problem", "its state is damaged, so some checks could not run")


async def findings(node: Node) -> list[dict[str, Any]]:
    """`doctor.node`: run all checks of the node and return their findings."""
    found: list[Finding] = []
    checks: list[Check] = [*node.checks, partial(_general_findings, node)]
    for check in checks:
        try:
            result = check()
            found += await result if isinstance(result, Awaitable) else result
        except (CorruptState, apsw.Error) as error:
            if not node.replica.contain_damage(error):
                raise
            if _INCOMPLETE not in found:
                found.append(_INCOMPLETE)
        await trio.lowlevel.checkpoint()
    return [asdict(finding) for finding in found]


def _general_findings(node: Node) -> Iterator[Finding]:
    if history.is_paused(node.machine.connection):
        yield PAUSED
    yield from _idempotency_findings(node)
    yield from permission_findings(_private_paths(node))
    if node.config.tls.enabled:
        yield certificate_role_finding(node.machine)


def _idempotency_findings(node: Node) -> Iterator[Finding]:
    bytes_max = node.config.limits.client.idempotency_bytes_max
    if count := count_full_callers(node.machine.connection, bytes_max):
        text = f"new idempotency keys are refused for callers that have used their share ({count})"
        remedy = "Raise limits.client.idempotency_bytes_max, or lower idempotency_window."
        yield Finding("state", "warning", text, remedy)


def _private_paths(node: Node) -> Iterator[Path | None]:
    """Yield the data directory and the configured files that hold keys or secrets."""
    config, service = node.config, node.hooks.runtime.service
    yield from (node.directory.path, config.tls.key)
    yield from (each.key for each in (config.gateway, config.etcd) if each is not None)
    if config.backup is not None:
        yield config.backup.passphrase_file
    for webhook in config.webhooks.incoming:
        yield from (webhook.secret_file, webhook.token_file)
    for handler in service.handlers if service else ():
        if handler.settings is not None:
            yield from map(Path, handler.settings.secret_paths())


async def scan(node: Node, principal: str) -> dict[str, Any]:
    """`doctor.scan`: compare all rows with those of the peers. Then verify the checksum of every
    page of `state.db`, and every table against its indexes. One scan runs at a time, in a thread,
    while the node keeps serving."""
    if node.scan_progress is not None:
        raise Overloaded("doctor.scan", 1)
    path, read_bytes = node.directory.state_path, 0
    size, free = state.sizes(node.machine.connection)

    def on_step(step_bytes: int) -> None:
        nonlocal read_bytes
        check()
        read_bytes += step_bytes
        node.scan_progress = f"comparing rows, {min(99, 100 * read_bytes // (size - free))}%"

    def work(reader: apsw.Connection, hash_: Hash) -> None:
        hash_(reader, on_step)

    node.scan_progress = "comparing rows"
    try:
        async with cancellation_check() as check:
            try:
                verdict = await node.comparisons.compare(work, is_paced=False)
                node.scan_progress = "verifying pages and indexes"
                with translate_errors(path):
                    pages = await read_in_thread(node, lambda reader: state.verify(reader, check))
                    if not verdict.has_agreeing_peer:
                        await read_in_thread(node, state.verify_events)
            except CorruptState as damage:
                node.comparisons.report_damage(damage)
                return {
                    "problems": [f"{path} is corrupt: {damage.detail}"],
                    "remedy": REPAIR_ADVICE,
                }
            except StorageFailed as problem:
                return {"problems": [str(problem)], "remedy": RECOVERY_ADVICE}
            except InterruptedError:
                await trio.lowlevel.checkpoint()  # raises the cancellation that `check` has seen
                raise
    finally:
        node.scan_progress = None
    if verdict.differing:
        problem_text = f"its state differs from that of {', '.join(verdict.differing)}"
        return {
            "problems": [problem_text],
            "remedy": "Start all nodes, so that a majority decides.",
        }
    peers = ", ".join(name for name in verdict.agreeing if name != node.name)
    compared = f"its rows equal those of {peers}" if peers else "no peer could compare its rows"
    return {"problems": [], "detail": f"{pages} pages of {path.name} are whole, and {compared}"}
