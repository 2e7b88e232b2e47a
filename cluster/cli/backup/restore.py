"""`cluster backup restore | resume` and `cluster node recover`: start a new cluster from old
data."""

import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from cluster.cli.backup.files import (
    BackupFile,
    PassphraseFile,
    describe,
    load_passphrase,
    open_backup,
)
from cluster.cli.console.outcome import DISK_FULL_ERRNOS, Exit, Failure
from cluster.cli.console.output import Output
from cluster.cli.console.times import show_time
from cluster.cli.framework.files import show_progress
from cluster.cli.framework.session import Cli, Yes
from cluster.features.backup import archive

if TYPE_CHECKING:  # The commands import the node's code late, because it is slow to load.
    from cluster.core.config import NodeConfig
    from cluster.core.storage.recovery import Recovered, RecoveryPlan, RecoverySource

MARGIN_MAX: Final = 10**15  # a JSON number is exact up to 9 * 10**15
WARNING: Final = (
    "tokens and certificates revoked since then are valid again, and values erased since then "
    "are back: revoke and erase them again"
)

Config = Annotated[Path, typer.Option("--config", "-c", help="The node's TOML configuration file.")]
Margin = Annotated[
    int | None,
    typer.Option(
        "--revision-margin",
        min=1,
        max=MARGIN_MAX,
        metavar="N",
        help="Advance revisions and fencing tokens by N, which must exceed all that were issued "
        "and lost. The default follows the clock, at a million per second.",
    ),
]
Paused = Annotated[
    bool,
    typer.Option(
        "--paused",
        help="Run no handlers, webhooks, forwarding, schedules, jobs on nodes or scheduled "
        "backups until `cluster backup resume`. Use it for a rehearsal.",
    ),
]
IgnoreChecksums = Annotated[
    bool,
    typer.Option(
        "--ignore-checksums",
        help="Accept a state whose page checksums are wrong, as after another SQLite program has "
        "opened it. Its structure is still verified, but a value that the disk changed is kept.",
    ),
]


def restore(
    out: Output,
    file: BackupFile,
    config: Config,
    paused: Paused = False,
    margin: Margin = None,
    passphrase_file: PassphraseFile = None,
) -> None:
    """Create a new single-node cluster from a backup, in this node's empty data directory.

    Run it on one node only, under any node name. Then start that node, and add the others. If the
    backup is truncated or corrupt, nothing changes and the exit code is 1.
    """
    from cluster.core.config import load
    from cluster.core.storage import recovery
    from cluster.core.storage.datadir import DataDir

    node_config, passphrase = load(config, os.environ), load_passphrase(passphrase_file)
    node = node_config.node
    with (
        open_backup(file) as stream,
        _storage_errors(node.data_dir),
        DataDir.restoring(node.data_dir, node.name) as directory,
    ):
        with show_progress(out, "restoring") as progress:
            manifest = archive.unpack(stream, directory.state_path, passphrase, progress)
        done = recovery.restore(directory, _plan(node_config, margin, paused))
    _report(out, node_config, done, f"restored {describe(manifest)}")


def recover(
    out: Output,
    config: Config,
    yes: Yes = False,
    paused: Paused = False,
    margin: Margin = None,
    ignore_checksums: IgnoreChecksums = False,
) -> None:
    """Create a new single-node cluster from this node's data directory.

    Use it after a majority of the voters is lost, or on a copy of a data directory. It cannot be
    undone.
    """
    from cluster.core.config import load
    from cluster.core.storage import recovery
    from cluster.core.storage.datadir import DataDir

    node_config = load(config, os.environ)
    node = node_config.node
    with (
        _storage_errors(node.data_dir),
        closing(DataDir.open_copy(node.data_dir, node.name)) as directory,
    ):
        source = recovery.preview(directory, ignores_checksums=ignore_checksums)
        if not yes:
            if not out.is_interactive:
                raise Failure("this cannot be undone; use --yes to confirm", code=Exit.USAGE)
            typer.confirm(f"{_recovery_warning(source)} Continue?", abort=True)
        with out.progress("recovering"):
            if ignore_checksums:
                recovery.rewrite_checksums(directory)
            done = recovery.recover(directory, _plan(node_config, margin, paused))
    state = f"revision {done.source.revision}, written {show_time(done.source.wall_ms)}"
    _report(out, node_config, done, f"recovered {state}")


async def resume(cli: Cli) -> None:
    """Start the handlers, webhooks and schedules of a cluster that was restored with --paused."""
    was_paused = await cli.request("backup.resume")
    text = "the cluster is resumed" if was_paused else "the cluster is not paused"
    cli.out.print_result(text, {"was_paused": was_paused})


@contextmanager
def _storage_errors(path: Path) -> Iterator[None]:
    """Convert the errors of a data directory to a Failure."""
    from cluster.core.machine.corruption import CorruptState, UnsupportedState
    from cluster.core.machine.operations import UnsupportedEntry
    from cluster.core.raft.log import CorruptLog, StorageFailed
    from cluster.core.storage.datadir import DataDirError

    try:
        yield
    except (
        CorruptLog, CorruptState, DataDirError, StorageFailed, UnsupportedEntry, UnsupportedState,
    ) as error:  # fmt: skip
        raise Failure(str(error)) from None
    except OSError as error:
        hint = "Free some space, and run it again." if error.errno in DISK_FULL_ERRNOS else ""
        raise Failure(f"{error.filename or path}: {error.strerror}", hint=hint) from None


def _plan(config: NodeConfig, margin: int | None, paused: bool) -> RecoveryPlan:
    from cluster.core.members.peering import own_address
    from cluster.core.storage.recovery import RecoveryPlan

    now_ms = time.time_ns() // 1_000_000
    return RecoveryPlan(str(own_address(config)), os.urandom(8).hex(), now_ms, margin, paused)


def _report(out: Output, config: NodeConfig, done: Recovered, summary: str) -> None:
    """Print the new cluster, what came back with it, and the next steps."""
    name = config.node.name

    def print_text() -> None:
        out.line(summary)
        out.line(f"{name} is the only member of a new cluster, {done.cluster_id}")
        out.line(f"revisions and fencing tokens advanced by {done.margin:,}")
        if done.paused:
            out.line("it is paused until `cluster backup resume`")
        out.note(f"warning: {WARNING}", style="yellow")
        for group, count in done.dropped_dead_letters.items():
            text = f"warning: the dead letters of {group} ({count}) were dropped with their node"
            out.note(text, style="yellow")
        out.note(f"next: start {name}. Start the other nodes with empty data directories (do not")
        out.note("restore on them), and add each one:")
        others = [
            f"{peer.name} {peer.address}" for peer in config.cluster.peers if peer.name != name
        ]
        for other in others or ["NAME HOST:PORT"]:
            out.note(f"  cluster member add {other} --promote")

    details = {"new_cluster_id": done.cluster_id, "revision_margin": done.margin}
    fields = {**done.source._asdict(), **details, "paused": done.paused, "warning": WARNING}
    out.show({**fields, "dropped_dead_letters": done.dropped_dead_letters}, print_text)


def _recovery_warning(source: RecoverySource) -> str:
    text = (
        f"{source.node} will start a new cluster from its state at {show_time(source.wall_ms)} "
        f"(about revision {source.revision}). Later writes on other nodes will be lost."
    )
    if source.others:
        text += (
            f" The other nodes ({', '.join(source.others)}) must be added again, each with an "
            "empty data directory. Stop them first: a majority of them would continue as the old "
            "cluster."
        )
    return text
