"""Damage the files of one node at a time under load, and check that the cluster recovers.

    ./dev proof damage --faults 200

A scan follows each fault, so that the run need not wait for the background check. A damaged state
must then be repaired without an operator. A node that exits is started again, as by systemd. A
damaged log may be refused, and the run then follows the runbook. In the end all nodes must store
the same rows, with every acknowledged write. A second cluster has the same load and no faults, and
must raise no alarm.
"""

import argparse
import os
import shutil
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final

import trio

from cluster.core.machine.state import PAGE_BYTES
from cluster.core.storage.repairs import HISTORY
from tests.harness.cleanup import scratch_folder
from tests.harness.load import Load, open_load
from tests.harness.processes import NAMES, RealCluster, RealNode
from tremula.client import TrioClient
from tremula.errors import TremulaError

FILES: Final = {"state.db": 6, "state.db-wal": 2, "raft.db": 1, "raft.db-wal": 1}
KINDS: Final = ("flipped bit", "lost write", "misplaced write", "truncation")
MOMENTS: Final = ("running", "stopped", "killed")
KEYS: Final = 500
VALUE_BYTES_MAX: Final = (100,) * 9 + (6_000,)  # the log keeps every value, so few are large
WRITERS, WRITE_PAUSE_S = 2, 0.03
CALM_SCAN_EVERY_S: Final = 20.0
WRITES_S: Final = 1.5  # before each fault; a checkpoint writes to state.db meanwhile
RECOVERY_S: Final = 120.0
EXITS_MAX: Final = 3
REPAIRED: Final = "repaired the state"
LOG_DAMAGE: Final = ("this node forgot", "raft.db is corrupt")
REFUSALS: Final = ("member replace", "runbooks/")


def damage(path: Path, kind: str, earlier: bytes, random: Random) -> bool:
    """Damage a file in place, given its earlier content. Return False if that is not possible."""
    content = path.read_bytes() if path.exists() else b""
    pages = [at for at in range(0, len(content), PAGE_BYTES) if any(page_at(content, at))]
    if kind == "lost write":
        pages = [at for at in pages if page_at(content, at) != page_at(earlier, at)]
    if len(pages) < 2:
        return False
    at, other = random.sample(pages, 2)
    with path.open("r+b", buffering=0) as file:
        if kind == "truncation":
            file.truncate(at + random.randrange(PAGE_BYTES))
        elif kind == "flipped bit":
            at = min(at + random.randrange(PAGE_BYTES), len(content) - 1)
            os.pwrite(file.fileno(), bytes([content[at] ^ 1 << random.randrange(8)]), at)
        else:
            page = page_at(earlier, at) if kind == "lost write" else page_at(content, other)
            os.pwrite(file.fileno(), page, at)
    return True


def page_at(content: bytes, offset: int) -> bytes:
    return content[offset : offset + PAGE_BYTES].ljust(PAGE_BYTES, b"\0")


async def overwrite_keys(client: TrioClient, random: Random) -> None:
    """Keep pages of all kinds changing, until cancelled."""
    while True:
        value = random.randbytes(random.randrange(random.choice(VALUE_BYTES_MAX)))
        with suppress(TremulaError):
            await client.put(f"filler/{random.randrange(KEYS)}", value)
        await trio.sleep(WRITE_PAUSE_S)


async def inject(cluster: RealCluster, random: Random) -> tuple[str, str] | None:
    """Inject one fault and wait for the recovery. Return the file and the outcome."""
    node = cluster.nodes[random.choice(NAMES)]
    (file,) = random.choices(list(FILES), list(FILES.values()))
    kind, moment, path = random.choice(KINDS), random.choice(MOMENTS), node.data_dir / file
    (node.data_dir / HISTORY).unlink(missing_ok=True)  # a node gives up after three repairs
    earlier, logged = path.read_bytes(), len(node.log())
    await trio.sleep(WRITES_S)
    if moment != "running":
        await (cluster.stop if moment == "stopped" else cluster.kill)(node.label)
    is_damaged = damage(path, kind, earlier, random)
    if moment == "running" and file.startswith("raft"):  # the log is read only at a start
        await cluster.kill(node.label)
    if not node.running:
        await node.start()
    try:
        outcome = await recover(cluster, node, logged, may_replace=file.startswith("raft"))
    except AssertionError, trio.TooSlowError:
        print(f"FAILED: {kind} in {file} of {moment} {node.label}", flush=True)
        raise
    if not is_damaged:
        return None
    print(f"{kind} in {file} of {moment} {node.label}: {outcome}", flush=True)
    return file, outcome


async def recover(cluster: RealCluster, node: RealNode, logged: int, may_replace: bool) -> str:
    """Wait until the node is sound again, and return how it got there."""
    exits, outcome = 0, None
    with trio.fail_after(RECOVERY_S):
        while not await cluster.has_rows_of_peers(node.label):
            log = " ".join(node.log()[logged:].split())
            is_refused = any(text in log for text in LOG_DAMAGE) or exits >= EXITS_MAX
            if is_refused and outcome is None:
                assert may_replace, f"the state needs an operator\n{node.tail()}"
                assert any(text in log for text in REFUSALS), f"no remedy\n{node.tail()}"
                await replace(cluster, node)
                outcome = "refused, and replaced"
            elif not node.running:
                exits += 1
                await node.start()
            await trio.sleep(0.2)
    return outcome or ("repaired" if REPAIRED in node.log()[logged:] else "no effect")


async def replace(cluster: RealCluster, node: RealNode) -> None:
    """Follow docs/runbooks/replace-node.md."""
    await cluster.kill(node.label)
    await trio.to_thread.run_sync(shutil.rmtree, node.data_dir)
    await node.start()
    command = [sys.executable, "-m", "cluster.cli", "member", "replace", node.name]
    await trio.run_process(command, env=cluster.cli_environment(), capture_stdout=True)


async def verify(cluster: RealCluster, client: TrioClient, load: Load) -> None:
    """Check that every node has every acknowledged write."""
    await load.verify()
    await cluster.until_converged()
    for label in NAMES:
        assert await cluster.has_rows_of_peers(label), f"{label} differs from its peers"
        async with cluster.client(label) as at_node:
            for key, numbers in load.acknowledged.items():
                entry = await at_node.get(key, level="local")
                assert entry is not None, f"{label} has lost {key}"
                assert int(entry.value) >= numbers[-1], f"{label} has lost a write to {key}"
    print(
        f"{cluster.folder.name}: all nodes have all {load.count:,} acknowledged writes", flush=True
    )


async def run_cluster(
    folder: Path, random: Random, meanwhile: Callable[[RealCluster], Awaitable[None]]
) -> None:
    """Run a cluster under load until `meanwhile` returns, and verify its data."""
    async with RealCluster(folder) as cluster, cluster.client() as client:
        async with (
            open_load(client, WRITERS, WRITE_PAUSE_S) as load,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(overwrite_keys, client, random)
            await meanwhile(cluster)
            nursery.cancel_scope.cancel()
        await verify(cluster, client, load)


async def prove(folder: Path, faults: int, random: Random) -> None:
    outcomes: Counter[tuple[str, str]] = Counter()

    async def inject_faults(cluster: RealCluster) -> None:
        while outcomes.total() < faults:
            if result := await inject(cluster, random):
                outcomes[result] += 1

    async def only_scan(cluster: RealCluster) -> None:
        while outcomes.total() < faults:
            await trio.sleep(CALM_SCAN_EVERY_S)
            await cluster.until_rows_agree()

    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for name, meanwhile in (("faults", inject_faults), ("calm", only_scan)):
            nursery.start_soon(run_cluster, folder / name, Random(random.random()), meanwhile)
    for (file, outcome), count in sorted(outcomes.items()):
        print(f"{count:>5}  {file:<14}{outcome}")
    print(f"no alarm in {trio.current_time() - began:.0f} s without faults")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--faults", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0, help="chooses the faults")
    parser.add_argument("--folder", type=Path, help="where to create the temporary directory")
    arguments = parser.parse_args()
    random = Random(arguments.seed)
    with scratch_folder("tremula-proof-", arguments.folder) as folder:
        trio.run(prove, folder, arguments.faults, random)


if __name__ == "__main__":
    main()
