"""Create the archive of a killed cluster: `python -m tests.golden.killed.make FORMAT COMMIT`.

Run this once for each new format. Existing archives are never regenerated.

Three nodes run the code of COMMIT, and load.py drives them with the same commit's client. Each node
commits its state once a second, so a kill may find it with nothing left to apply. Then the whole
run is repeated.
"""

import io
import os
import re
import shutil
import sys
import tarfile
import tempfile
from compression import zstd
from pathlib import Path

import trio

from tests.golden.killed import flows
from tests.golden.killed.archive import FOLDER, SETTINGS, missing_property
from tests.harness.paths import ROOT
from tests.harness.previous_release import packages_of
from tests.harness.processes import NAMES, RealCluster
from tests.harness.waiting import TIMEOUT_S

ATTEMPTS = 10
PEER_PORTS = dict(zip(NAMES, (11_471, 11_481, 11_491), strict=True))
"""Restarted nodes dial these first, so they lie outside the range in which tests get ports."""
SHORT_SESSIONS = "\n[limits.hooks]\nmember_ttl_ms = 2000\nkeepalive_ms = 400\n"
"""After a restart, the hook waits until the session of its killed owner has expired."""
LONG_WINDOW = f"\n[limits.client]\nidempotency_window_ms = {10 * 365 * 86_400_000}\n"
IDEMPOTENCY_KEYS_SINCE = 11
DURATIONS_SINCE = 16  # older releases need the keys with `_ms`
KEPT = ("data-*/identity.json", "data-*/raft.*", "data-*/*.db*", "backup*", "*.record", "commit")
"""Not the operator's token, and not the stamp, by which a node would know that it has a copy."""


def code_for(version: int, commit: str, scratch: Path) -> Path:
    """Return the packages that write this format.

    Format 7 got its last changes in a commit that had begun the next format, and could not yet hold
    a version back. So its version is lowered in a copy.
    """
    packages = packages_of(commit)
    if version != 7:
        return packages
    copy = Path(shutil.copytree(packages, scratch / "code"))
    file = copy / "cluster/machine/operations.py"
    line = "\nVERSION: Final = {}\n"
    file.write_text(file.read_text().replace(line.format(version + 1), line.format(version)))
    return copy


async def kill_under_load(version: int, code: Path, folder: Path) -> None:
    environment = {"PYTHONPATH": str(code)}
    settings = SETTINGS + SHORT_SESSIONS
    if version >= IDEMPOTENCY_KEYS_SINCE:
        settings += LONG_WINDOW
    if version >= DURATIONS_SINCE:
        settings = re.sub(r"_ms = (\d+)", r' = "\1ms"', settings)
    cluster = RealCluster(
        folder, settings=settings, environment=environment | {"PYTHONSAFEPATH": "1"}
    )
    for node in cluster.nodes.values():
        node.ports = node.ports._replace(peer=PEER_PORTS[node.name])
        node.peers = PEER_PORTS
    async with cluster:
        command = [sys.executable, FOLDER / "load.py", str(version), folder]
        for node in cluster.nodes.values():
            command.append(f"{node.pid}:{node.ports.client}")
            node.may_exit = True
        environment[flows.WORKER_VARIABLE] = "old"
        with trio.fail_after(TIMEOUT_S):
            await trio.run_process(command, cwd=folder, env=os.environ | environment)


def check_for_paths(file: Path, content: bytes, scratch: Path) -> None:
    if file.name == "backup":
        _, _, body = content.split(b"\n", 2)
        content += zstd.ZstdDecompressor().decompress(body)
    for path in (scratch, ROOT, Path(sys.prefix)):
        assert bytes(path) not in content, f"{file} contains {path}"


def pack(folder: Path, scratch: Path) -> bytes:
    """Return the archive, without the owners and times of its files."""
    files = {file for pattern in KEPT for file in folder.glob(pattern)}
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:xz", preset=9) as archive:
        for file in sorted(files, key=lambda file: (file.name, file)):
            content = file.read_bytes()
            check_for_paths(file, content, scratch)
            member = tarfile.TarInfo(str(file.relative_to(folder)))
            member.size = len(content)
            member.mode = 0o600
            archive.addfile(member, io.BytesIO(content))
    return packed.getvalue()


def make(version: int, commit: str, scratch: Path) -> None:
    target = FOLDER / f"format-{version}.tar.xz"
    if target.exists():
        sys.exit(f"{target} exists, and is never regenerated")
    code = code_for(version, commit, scratch)
    for attempt in range(ATTEMPTS):
        folder = scratch / str(attempt)
        trio.run(kill_under_load, version, code, folder)
        if problem := missing_property(folder, version):
            print(problem)
            continue
        (folder / "commit").write_text(f"{packages_of(commit).name}\n")
        target.write_bytes(pack(folder, scratch))
        return
    sys.exit(f"none of {ATTEMPTS} attempts left the nodes as required")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        make(int(sys.argv[1]), sys.argv[2], Path(temporary))
