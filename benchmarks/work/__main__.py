"""Count the instructions, calls and SQL statements of operations, here and in another commit."""

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path

import trio

from benchmarks.work import host, report, simulated
from tests.harness.cleanup import run_program
from tests.harness.paths import ROOT
from tests.harness.previous_release import COMMITS, ENTRY_VERSION, UnknownCommit, packages_of

NAMES = [*simulated.WORKLOADS, *host.WORKLOADS]


def measure(packages: Path, names: list[str], seed: int) -> report.Results:
    """Run this checkout's workloads with the packages in a folder."""
    environment = {
        "PYTHONPATH": f"{packages}{os.pathsep}{ROOT}",
        "PYTHONSAFEPATH": "1",
        "PYTHONHASHSEED": "0",
    }
    command = [sys.executable, "-m", simulated.__name__, str(seed)]
    command += [name for name in names if name in simulated.WORKLOADS]
    done = run_program(command, env=os.environ | environment, stdout=subprocess.PIPE)
    if done.returncode:
        sys.exit(f"the workloads have failed with the code in {packages}: see the error above")
    output = json.loads(done.stdout)
    results: report.Results = output["results"]
    for name in names:
        if name in host.WORKLOADS and name.removeprefix("host-") in output["supported"]:
            results[name] = trio.run(host.count, name, environment)
    return results


def main(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="./dev bench work", description=__doc__)
    add = parser.add_argument
    add("commit", nargs="?", default=COMMITS[ENTRY_VERSION], help="default: the last release")
    add("--only", nargs="+", choices=NAMES, default=NAMES, metavar="NAME", help=", ".join(NAMES))
    add("--by", choices=("module", "function"), help="also list the largest differences")
    add("--seed", type=int, default=0, help="of the simulator's order of tasks")
    add("--json", action="store_true", help="print the counts of all functions instead")
    options = parser.parse_args(arguments)
    try:
        packages = packages_of(options.commit)
    except UnknownCommit as error:
        parser.error(str(error))
    commit = packages.name[:8]
    theirs = measure(packages, options.only, options.seed)
    ours = measure(ROOT, options.only, options.seed)
    if options.json:
        print(json.dumps({"commit": packages.name, "baseline": theirs, "checkout": ours}))
        return
    lines = [*report.table(commit, theirs, ours)]
    if options.by:
        lines += report.breakdown(commit, theirs, ours, options.by)
    print("\n".join(lines))


if __name__ == "__main__":
    main(sys.argv[1:])
