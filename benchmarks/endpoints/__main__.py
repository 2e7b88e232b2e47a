"""What many webhooks, handlers and consumer groups cost.

Each column is a new cluster of three nodes. The exit code is 1 if a figure misses its target.
"""

import argparse
import sys
from pathlib import Path
from typing import Final

import trio

from benchmarks.endpoints.scenarios import (
    FAILOVER,
    FIRST_START,
    SCENARIOS,
    STARTUP,
    Figures,
    Row,
)
from benchmarks.endpoints.site import Population, open_site
from hooks.limits import HOOKS_MAX
from tests.harness.cleanup import scratch_folder
from tremula.limits.events import GROUPS_MAX

NONE: Final = Population()
ADDED_S_MAX: Final = 2
NAME_WIDTH: Final = 30
Table = dict[Population, Figures]


async def measure(folder: Path, populations: list[Population], scenarios: list[str]) -> Table:
    """Run the scenarios for each population, after those for an empty cluster."""
    table: Table = {}
    async with open_site(folder / "empty", NONE) as empty:
        for number, population in enumerate([NONE, *populations]):
            figures = table[population] = {}
            title = " ".join(population.title).strip()
            print(f"{title}: starting", file=sys.stderr)
            async with open_site(folder / str(number), population) as site:
                for name in scenarios:
                    await site.wait_quiet()
                    figures |= (found := await SCENARIOS[name](site, empty))
                    for row, value in found.items():
                        print(f"{title}: {row.name.strip()}: {value:.2f}", file=sys.stderr)
            for row in (FAILOVER, STARTUP, FIRST_START):
                if row in figures and population != NONE:
                    added = Row(f"  added to {row.name}", ADDED_S_MAX)
                    figures[added] = figures[row] - table[NONE][row]
    return table


def report(table: Table) -> int:
    """Print the table, and return the number of missed targets."""
    for line, last in ((0, ""), (1, "at most")):
        titles = "".join(f"{population.title[line]:>9} " for population in table)
        print(f"{'':{NAME_WIDTH}}{titles}{last:>8}".rstrip())
    missed = 0
    fullest_first = sorted(table.values(), key=len, reverse=True)
    for row in dict.fromkeys(row for figures in fullest_first for row in figures):
        text = f"{row.name:{NAME_WIDTH}}"
        for figures in table.values():
            is_missed = row.target is not None and figures.get(row, 0) > row.target
            missed += is_missed
            text += (
                f"{figures[row]:9.2f}{'!' if is_missed else ' '}" if row in figures else " " * 10
            )
        print(f"{text}{row.target or '':>8}".rstrip())
    print(f"targets missed, marked with !: {missed}" if missed else "all targets are met")
    return missed


def main() -> int:
    parser = argparse.ArgumentParser(prog="./dev bench endpoints", description=__doc__)
    defaults = {"webhooks": [100, 1_000, 10_000], "handlers": [HOOKS_MAX], "groups": [GROUPS_MAX]}
    for kind, counts in defaults.items():
        text = f"only columns with these counts (default: {' '.join(map(str, counts))})"
        parser.add_argument(f"--{kind}", type=int, nargs="+", metavar="N", default=[], help=text)
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=[*SCENARIOS])
    options = vars(parser.parse_args())
    chosen = options if any(options[kind] for kind in defaults) else defaults
    populations = [Population(**{kind: n}) for kind in defaults for n in chosen[kind]]
    with scratch_folder("bench-") as folder:
        return min(1, report(trio.run(measure, folder, populations, options["only"])))


if __name__ == "__main__":
    sys.exit(main())
