"""A million events through two groups on this machine, under faults."""

from pathlib import Path
from typing import Annotated

import typer

from proofs.groups.memory import MIB
from proofs.groups.run import Options, prove
from proofs.real_data.packages import index_lines
from proofs.reporting.bars import Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Outcome


def main(
    events: Annotated[
        int, typer.Option("--events", min=2_000, help="Publish at most this many lines.")
    ] = 1_000_000,
    index: Annotated[
        Path | None,
        typer.Option("--index", exists=True, help="A saved output of `apt-cache dumpavail`."),
    ] = None,
    tls: Annotated[bool, typer.Option("--tls", help="Use TLS for all connections.")] = (False),
    memory: Annotated[
        int, typer.Option("--memory", min=1, help="Memory limit per node, in MiB.")
    ] = 250,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the folder with the nodes' data and logs.")
    ] = False,
) -> None:
    """Publish the lines of Debian's package index and consume them in a partitioned and a competing
    group of three processes each. Meanwhile, kill the leader, another node and consumers of both
    groups, suspend consumers until their sessions expire, and let consumers leave. Then check that
    no event was lost or reordered, and that every duplicate is explained."""

    async def course(folder: Path, bars: Bars) -> Outcome:
        options = Options(events_max=events, tls=tls, node_bytes_max=memory * MIB)
        return await prove(folder, index_lines(index), options, bars)

    run_proof("three nodes, two publishers, six consumers", course, keep=keep)


if __name__ == "__main__":
    typer.run(main)
