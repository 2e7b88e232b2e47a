"""Use all features of a three-node TLS cluster at a steady rate, and check that nothing grows.

    ./dev proof soak --minutes 60

The first third of the run is the warm-up, in which caches and retention fill. The run fails if a
feature does not succeed after the warm-up, or if a process's memory, descriptors or threads grow
between the first and the last third of the rest. Single errors are only counted, because a busy
machine causes timeouts. A run of less than 30 minutes is too short to judge growth.
"""

import argparse
import os
import signal
import sys
from collections import defaultdict
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Final

import trio

from proofs.soak import resources
from proofs.soak.features import FEATURES
from proofs.soak.resources import Sample
from proofs.soak.site import Site, open_site
from tests.harness.cleanup import scratch_folder
from tremula.errors import unwrap_single

GROWTH_MINUTES_MIN: Final = 30
SAMPLE_INTERVAL_S: Final = 10
USE_TIMEOUT_S: Final = 180
ADMINISTRATION_ROUNDS: Final = 12
ERRORS_SHOWN_MAX: Final = 3  # for each feature


@dataclass
class Tally:
    successes: int = 0
    errors: int = 0
    last_success_at: float = 0.0


class Soak:
    """One run."""

    def __init__(self, site: Site, minutes: float) -> None:
        self.site = site
        self.minutes = minutes
        self.started_at = trio.current_time()
        self.warm_at = self.started_at + minutes * 20
        self.tallies = {name: Tally() for name in FEATURES}
        self.samples: dict[str, list[Sample]] = defaultdict(list)  # after the warm-up
        self._nodes = [*site.cluster.nodes.values(), *site.target.nodes.values()]
        self._pids = {node.name: node.pid for node in self._nodes}

    async def run(self) -> None:
        with trio.move_on_after(self.minutes * 60 + 1):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._monitor)
                nursery.start_soon(self._administer)
                for name, feature in FEATURES.items():
                    if feature.interval_s is not None:
                        nursery.start_soon(self._repeat, [name], feature.interval_s)

    async def _administer(self) -> None:
        """Run the administrative tasks one at a time, as an operator would."""
        names = [name for name, feature in FEATURES.items() if feature.interval_s is None]
        await self._repeat(names, self.minutes * 60 / ADMINISTRATION_ROUNDS / len(names))

    async def _repeat(self, names: list[str], interval_s: float) -> None:
        for number in count():
            for name in names:
                due = trio.current_time() + interval_s
                await self._use(name, number)
                await trio.sleep_until(due)

    async def _use(self, name: str, number: int) -> None:
        tally, clients = self.tallies[name], self.site.clients
        try:
            with trio.fail_after(USE_TIMEOUT_S):
                await FEATURES[name].use(self.site, clients[number % len(clients)], number)
        except Exception as error:
            tally.errors += 1
            if tally.errors <= ERRORS_SHOWN_MAX:
                print(f"{name} failed: {unwrap_single(error)!r:.500}")
        else:
            tally.successes += 1
            tally.last_success_at = trio.current_time()

    async def _monitor(self) -> None:
        before = self._cpu_s(resources.sample_all(self._pids))
        for number in count(1):
            await trio.sleep_until(self.started_at + number * SAMPLE_INTERVAL_S)
            for node in self._nodes:
                assert node.running, f"node {node.name} has exited"
            now, samples = trio.current_time(), resources.sample_all(self._pids)
            for label, sample in samples.items() if now >= self.warm_at else ():
                self.samples[label].append(sample)
            if number * SAMPLE_INTERVAL_S % 60 == 0:
                total = Sample(*map(sum, zip(*samples.values(), strict=True)))
                cpu_s = self._cpu_s(samples)
                servers, own = ((new - old) / 60 for new, old in zip(cpu_s, before, strict=True))
                before = cpu_s
                print(
                    f"{(now - self.started_at) / 60:3.0f} min: {len(samples)} processes,"
                    f" {total.rss_mib:.1f} MiB, {total.descriptors} descriptors,"
                    f" {total.threads} threads, CPU {servers:.0%} + {own:.0%} for the load,"
                    f" {sum(each.successes for each in self.tallies.values())} uses,"
                    f" {sum(each.errors for each in self.tallies.values())} errors"
                )

    @staticmethod
    def _cpu_s(samples: dict[str, Sample]) -> tuple[float, float]:
        """Return the CPU time of the servers, and that of this process and its commands."""
        return sum(each.cpu_s for each in samples.values()), sum(os.times()[:4])

    def report(self) -> list[str]:
        """Print the results, and return the reasons why the run failed."""
        problems = []
        print(f"\n{'feature':<22}{'successes':>10}{'errors':>8}")
        for name, tally in self.tallies.items():
            print(f"{name:<22}{tally.successes:>10}{tally.errors:>8}")
            if tally.last_success_at < self.warm_at:
                problems.append(f"{name} did not succeed after the warm-up")
        print(
            f"\n{'process':<16}{'RSS in MiB':>16}{'descriptors':>14}{'threads':>12}{'restarts':>10}"
        )
        for label, samples in sorted(self.samples.items()):
            first, last, grown = resources.compare(samples)
            print(
                f"{label:<16}{first.rss_mib:>7.1f} ->{last.rss_mib:>6.1f}"
                f"{first.descriptors:>7.0f} ->{last.descriptors:>4.0f}"
                f"{first.threads:>5.0f} ->{last.threads:>4.0f}"
                f"{len({each.pid for each in samples}) - 1:>10}"
            )
            if grown and self.minutes >= GROWTH_MINUTES_MIN:
                problems.append(f"{label}: {' and '.join(grown)} grew")
        if self.minutes < GROWTH_MINUTES_MIN:
            print("the run is too short to judge growth")
        return problems


async def _cancel_on_signal(scope: trio.CancelScope) -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async for _ in signals:
            scope.cancel()


async def soak(folder: Path, minutes: float) -> list[str]:
    """Run the soak, and return the reasons why it failed."""
    problems = ["it was stopped by a signal"]
    async with trio.open_nursery() as nursery:
        with trio.CancelScope() as scope:
            nursery.start_soon(_cancel_on_signal, scope)
            async with open_site(folder, minutes) as site:
                run = Soak(site, minutes)
                try:
                    await run.run()
                finally:
                    found = run.report()
                await site.cluster.until_converged()
                problems = found
        nursery.cancel_scope.cancel()
    return problems


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--folder", type=Path, help="keep the data and logs in this new folder")
    arguments = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    with scratch_folder("tremula-soak-") as temporary:
        problems = trio.run(soak, Path(arguments.folder or temporary).absolute(), arguments.minutes)
    print("\n".join(f"FAILED: {each}" for each in problems) or "passed")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
