"""Import Debian's package index and run hooks on it, while nodes are killed."""

from pathlib import Path
from typing import Annotated

import typer

from proofs.real_data.packages import index_lines
from proofs.real_data.run import Options, prove
from proofs.reporting.bars import Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Outcome


def main(
    records: Annotated[
        int | None, typer.Option("--records", min=100, help="Maximum number of packages.")
    ] = None,
    index: Annotated[
        Path | None,
        typer.Option("--index", exists=True, help="Saved output of `apt-cache dumpavail`."),
    ] = None,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the folder with the nodes' data and logs.")
    ] = False,
) -> None:
    """Import Debian's package index into three nodes with TLS, while killing two of them.

    Verify values, events, handlers and digests: nothing may be lost, duplicated or reordered.
    """

    async def proof(folder: Path, bars: Bars) -> Outcome:
        return await prove(folder, index_lines(index), Options(records_max=records), bars)

    run_proof("three nodes with TLS, two handlers", proof, keep=keep)


if __name__ == "__main__":
    typer.run(main)
