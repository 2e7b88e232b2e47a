"""Replay one seed, or run many. The exit code is 1 if an invariant is violated.

Level `core` runs the Raft core and its log with a toy state machine, and is fast enough for many
seeds. Level `node` runs whole production nodes, hook services and clients.
"""

import argparse
import gc
import os
import random
import signal
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, as_completed, wait
from functools import partial
from itertools import count
from pathlib import Path

from rich.console import Console
from rich.progress import Progress

from cluster.core.node.process import settle
from simulation.history import to_edn
from simulation.node.world import INCOMPATIBLE, NAMED_WORKLOADS, WORKLOADS, choose_small_subsets
from simulation.replay import LEVELS, RunSpec, SeedOutcome, run, run_world, story, timeline
from simulation.shrinking import shrink

EVENTS_SHOWN = 60
NODES = (1, 3, 5, 7)
RANDOM_SEED_MAX = 1 << 31
CORE_SEEDS_PER_NODE_SEED = 15
"""When both levels are explored. A run of the core is far cheaper."""


def main() -> int:
    parser = _parser()
    arguments = parser.parse_args()
    if arguments.seed is None and (arguments.html or arguments.edn or arguments.strikes):
        parser.error("--html, --edn and --strikes apply to one run: select it with --seed")
    if arguments.workloads is not None and arguments.level == "core":
        parser.error("the core level has no workloads: use --level node")
    if arguments.jobs < 1:
        parser.error("--jobs must be at least 1")
    if arguments.seed is None:
        return _sweep(arguments)
    level = _levels(arguments)[0]
    recipes = [
        RunSpec(level, arguments.seed, nodes, arguments.strikes, arguments.workloads)
        for nodes in arguments.nodes or [3]
    ]
    if len(recipes) > 1 and (arguments.html or arguments.edn):
        parser.error("--html and --edn apply to one run: give --nodes a single value")
    return max(_replay(recipe, arguments) for recipe in recipes)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="simulation", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--level", choices=LEVELS, help="default: core, or both with --minutes")
    parser.add_argument(
        "--workloads", type=_workloads, metavar="A,B", help="run these together, on whole nodes"
    )
    parser.add_argument(
        "--nodes", type=int, nargs="+", choices=NODES, help="default: 3 5, or 3 with --seed"
    )
    parser.add_argument("--events", type=int, default=EVENTS_SHOWN, help="number of events to show")
    sweep = parser.add_argument_group("many runs")
    sweep.add_argument(
        "--seeds", type=_range, default=range(200), metavar="A:B", help="seeds A to B-1 (0:200)"
    )
    sweep.add_argument("--minutes", type=float, help="explore fresh seeds for this long instead")
    sweep.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="parallel processes (all cores)"
    )
    one = parser.add_argument_group("one run")
    one.add_argument("--seed", type=int, help="replay this seed and show its last events")
    one.add_argument(
        "--strikes", type=_numbers, metavar="N,N", help="inject only these faults of its schedule"
    )
    one.add_argument("--html", type=Path, metavar="FILE", help="only write an HTML timeline")
    one.add_argument(
        "--edn", type=Path, metavar="FILE", help="write the history in Jepsen's format"
    )
    parser.add_argument(
        "--shrink", action="store_true", help="look for a smaller schedule that still fails"
    )
    return parser


def _range(text: str) -> range:
    first, separator, end = text.partition(":")
    if not (separator and first.isdigit() and end.isdigit() and int(first) < int(end)):
        raise argparse.ArgumentTypeError(f"{text!r} is not a range of seeds, such as 0:200")
    return range(int(first), int(end))


def _numbers(text: str) -> tuple[int, ...]:
    try:
        return tuple(int(part) for part in text.split(",") if part)
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a list of numbers, such as 0,3,7"
        ) from None


def _workloads(text: str) -> tuple[str, ...]:
    names = set(text.split(",")) - {"registers"}  # which always run
    choices = {*WORKLOADS, *NAMED_WORKLOADS}
    for name in sorted(names):
        if name and name not in choices:
            known = ", ".join(sorted(["registers", *choices]))
            raise argparse.ArgumentTypeError(f"{name!r} is not a workload: choose from {known}")
    if INCOMPATIBLE.issubset(names):
        raise argparse.ArgumentTypeError("event_jobs expects intact jobs: run erasures separately")
    return tuple(sorted(names & choices))


def _levels(arguments: argparse.Namespace) -> tuple[str, ...]:
    if arguments.level is not None:
        return (arguments.level,)
    if arguments.workloads is not None:
        return ("node",)
    return ("core",) if arguments.minutes is None else LEVELS


def _replay(recipe: RunSpec, arguments: argparse.Namespace) -> int:
    if arguments.html:
        problem, html = timeline(recipe)
        arguments.html.write_text(html, encoding="utf-8", errors="backslashreplace")
        print(f"wrote {arguments.html}: open it in a browser")
        print(problem or "clean")
        return 1 if problem else 0
    world = recipe.create_world()
    problem = run_world(world)
    print(*story(recipe, world, problem, arguments.events), sep="\n")
    if arguments.edn:
        arguments.edn.write_text(to_edn(world.history))
        print(f"wrote {arguments.edn}")
    if problem:
        if arguments.shrink:
            _shrink(run(recipe, arguments.events), arguments.events)
        return 1
    print(
        f"clean: {world.virtual_s:.1f} virtual s, {world.acknowledged} acknowledged writes, "
        f"{world.reads} reads, trace {world.trace.fingerprint}"
    )
    return 0


def _shrink(failed: SeedOutcome, events: int) -> None:
    """Find and print a smaller set of faults (*strikes*) with which the run still fails."""
    strikes = len(failed.recipe.create_world().fault_schedule)
    with _progress() as progress:
        task = progress.add_task("shrinking", total=None)

        def attempt(recipe: RunSpec) -> SeedOutcome:
            left = len(recipe.faults or ())
            progress.update(task, advance=1, description=f"shrinking: {left} faults")
            return run(recipe, events)

        smallest = shrink(failed, strikes, attempt)
    left = smallest.recipe.faults
    print(f"\nof {strikes} faults {strikes if left is None else len(left)} are left:")
    print(smallest.report)


def _sweep(arguments: argparse.Namespace) -> int:
    nodes = arguments.nodes or [3, 5]
    levels = _levels(arguments)
    if arguments.minutes is None:
        seeds = arguments.seeds
        total = sum(1 for _ in _recipes(levels, seeds, nodes, arguments.workloads))
        ends_at = float("inf")
    else:
        first = random.randrange(RANDOM_SEED_MAX)
        print(f"seeds from {first} on", flush=True)
        seeds, total = count(first), None
        ends_at = time.monotonic() + 60 * arguments.minutes
    recipes = _recipes(levels, seeds, nodes, arguments.workloads)
    outcomes: list[SeedOutcome] = []
    was_stopped = False
    try:
        with _progress() as progress:
            task = progress.add_task("runs", total=total)
            for outcome in _outcomes(recipes, arguments.jobs, arguments.events, ends_at):
                outcomes.append(outcome)
                progress.update(task, advance=1)
                if outcome.problem:
                    print(f"\n{outcome.report}", flush=True)
    except KeyboardInterrupt:
        was_stopped = True
        print("stopped; results so far:")
    for level in LEVELS:
        _summarize(level, [outcome for outcome in outcomes if outcome.recipe.level == level])
    failed = [outcome for outcome in outcomes if outcome.problem]
    if failed and arguments.shrink:
        _shrink(failed[0], arguments.events)
    return 1 if failed else 130 if was_stopped else 0


def _recipes(
    levels: tuple[str, ...],
    seeds: Iterable[int],
    nodes: list[int],
    workloads: tuple[str, ...] | None,
) -> Iterator[RunSpec]:
    """Yield the runs of a sweep. A *recipe* has all that is needed to repeat one run."""
    for position, seed in enumerate(seeds):
        is_core_only = levels == LEVELS and position % CORE_SEEDS_PER_NODE_SEED != 0
        for level in ("core",) if is_core_only else levels:
            for number in nodes:
                yield RunSpec(level, seed, number, workloads=workloads)
                if level == "node" and workloads is None:
                    for subset in choose_small_subsets(seed):
                        yield RunSpec(level, seed, number, workloads=subset)


def _summarize(level: str, outcomes: list[SeedOutcome]) -> None:
    """Print the totals of one level, and the command that replays each failure."""
    if not outcomes:
        return
    failed = [outcome for outcome in outcomes if outcome.problem]
    virtual_s = sum(outcome.virtual_s for outcome in outcomes)
    processor_s = sum(outcome.processor_s for outcome in outcomes)
    print(
        f"{level}: {len(outcomes)} runs, {len(failed)} failed; {virtual_s:.0f} virtual s in "
        f"{processor_s:.0f} processor s ({virtual_s / processor_s:.1f} to 1); "
        f"{sum(o.acknowledged for o in outcomes)} acknowledged writes, "
        f"{sum(o.reads for o in outcomes)} reads"
    )
    for outcome in failed:
        print(f"  {outcome.recipe.command_line}  # {outcome.problem.splitlines()[0]:.200}")


def _outcomes(
    recipes: Iterator[RunSpec], jobs: int, events: int, ends_at: float
) -> Iterator[SeedOutcome]:
    """Yield the outcomes as the runs end. Start no run after `ends_at`."""
    work = partial(_run_and_collect, events=events)
    with ProcessPoolExecutor(jobs, initializer=_prepare_worker) as pool:
        in_flight: set[Future[SeedOutcome]] = set()
        for recipe in recipes:
            if time.monotonic() >= ends_at:
                break
            in_flight.add(pool.submit(work, recipe))
            if len(in_flight) >= jobs:
                ended, in_flight = wait(in_flight, return_when=FIRST_COMPLETED)
                yield from (future.result() for future in ended)
        for future in as_completed(in_flight):
            yield future.result()


def _run_and_collect(recipe: RunSpec, events: int) -> SeedOutcome:
    """Run one seed, and collect its garbage.

    Workers use a node's garbage collector settings, with which finished runs would stay in memory
    for hours.
    """
    outcome = run(recipe, events)
    gc.collect()
    return outcome


def _prepare_worker() -> None:
    settle("normal")  # a node's memory settings speed up simulated nodes too
    # Only the parent handles Ctrl-C. The workers finish their current runs.
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def _progress() -> Progress:
    return Progress(console=Console(stderr=True), disable=not sys.stderr.isatty())
