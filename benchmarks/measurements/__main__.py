"""Run the benchmarks behind the manual's Measurements page, and generate that page.

Each part is saved when it finishes, so the same command continues an interrupted run.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from benchmarks.measurements.parts import PARTS
from benchmarks.measurements.peers import find_versions
from benchmarks.measurements.results import RESULTS, NotComparable, Results, describe_setup
from benchmarks.peers.figures import OUTPUT_VARIABLE
from benchmarks.peers.peer_cluster import PeerNotInstalled
from benchmarks.peers.rows import fsync_ms
from tests.harness.cleanup import run_program, scratch_folder
from tests.harness.paths import ROOT


class PartFailed(Exception):
    """A benchmark has exited without its figures."""


def run_benchmark(command: str, python: str, folder: Path) -> list[dict[str, Any]]:
    """Return a benchmark's figures. One that misses a target still has them."""
    name, *arguments = (python if word == "PYTHON" else word for word in command.split())
    output = folder / "figures.json"
    output.unlink(missing_ok=True)
    run_program(
        [sys.executable, "-m", f"benchmarks.{name.replace('-', '_')}", *arguments],
        # Its data is in `folder`, so that it is deleted also if the benchmark is killed.
        env={**os.environ, OUTPUT_VARIABLE: str(output), "TMPDIR": str(folder)},
        cwd=ROOT,
    )
    if not output.exists():
        raise PartFailed(f"`./dev bench {command}` has failed")
    return list(json.loads(output.read_text()))


def run_part(commands: list[str], python: str) -> dict[str, Any]:
    with scratch_folder("m-") as folder:  # short, because Unix sockets are created below it
        folder.chmod(0o711)  # PostgreSQL may run as another user
        began, fsync_time_ms = time.monotonic(), fsync_ms(folder)
        figures = [each for command in commands for each in run_benchmark(command, python, folder)]
    return {
        "commands": commands,
        "seconds": round(time.monotonic() - began),
        "fsync_ms": round(fsync_time_ms, 2),
        "figures": figures,
    }


def run_parts(results: Results, pending: list[str], options: argparse.Namespace) -> list[str]:
    """Run and save each part. Return those that have failed."""
    versions = find_versions(
        [peer for name in pending for peer in PARTS[name].peers], options.python
    )
    failed = []
    for number, name in enumerate(pending):
        minutes = sum(PARTS[each].seconds for each in pending[number:]) / 60
        print(f"[{number + 1}/{len(pending)}] {name}; about {minutes:.0f} min left", flush=True)
        try:
            part = run_part(PARTS[name].commands(options.smoke_test), options.python)
        except PartFailed as error:
            print(error, file=sys.stderr)
            failed.append(name)
            continue
        results.parts[name] = {
            "peers": {peer: versions[peer] for peer in PARTS[name].peers},
            **part,
        }
        results.save()
        print(f"Saved {name} after {part['seconds']} s.", flush=True)
    return failed


def measure(options: argparse.Namespace) -> int:
    results = Results(RESULTS, describe_setup())
    try:
        if not options.restart:
            results.load()
    except NotComparable as error:
        if not options.list:
            raise
        print(error)

    def missing() -> list[str]:
        commands = {name: part.commands(options.smoke_test) for name, part in PARTS.items()}
        return [name for name in PARTS if not results.has(name, commands[name])]

    if options.list:
        for name, part in PARTS.items():
            state = "missing" if name in missing() else "done"
            print(f"{name:14}{state:8}{part.seconds:4} s  {', '.join(part.peers)}".rstrip())
        return 0
    if failed := run_parts(results, options.parts or missing(), options):
        print(f"Failed: {', '.join(failed)}.", file=sys.stderr)
    if missing():
        print(f"Still missing: {', '.join(missing())}. Continue without --restart.")
    else:
        subprocess.run([sys.executable, "-m", "docs.tools.generate"], cwd=ROOT, check=True)
        print("Generated docs/reference/measurements.md and the figures in README.md.")
    return 1 if failed else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="./dev bench measurements", description=__doc__)
    parser.add_argument("parts", nargs="*", help="run these, even if done (default: the missing)")
    parser.add_argument("--python", default=sys.executable, help="has the peers' packages")
    parser.add_argument("--list", action="store_true", help="show the parts, and which are done")
    parser.add_argument("--restart", action="store_true", help="discard the saved results")
    parser.add_argument("--smoke-test", action="store_true", help="use tiny sizes")
    options = parser.parse_args()
    if unknown := [name for name in options.parts if name not in PARTS]:
        parser.error(f"expected parts among {', '.join(PARTS)}, got {unknown[0]!r}")
    try:
        return measure(options)
    except (NotComparable, PeerNotInstalled) as error:
        print(error, file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("\nInterrupted. Run it again without --restart to continue.", file=sys.stderr)
        return 130


if __name__ == "__main__":
    sys.exit(main())
