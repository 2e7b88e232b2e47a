"""A pytest plugin for `--costs`, which reports the CPU time of tests and of all their processes.

`getrusage` would miss most of the processes, because it counts only children that were waited for.
Linux's task clock also counts those that still run, were orphaned or came from a fork server.
"""

import ctypes
import os
import platform
import struct
import sys
import time
from collections import defaultdict
from collections.abc import Generator
from dataclasses import dataclass
from typing import Final

import pytest

ROWS: Final = 25
PERF_EVENT_OPEN: Final = {"x86_64": 298, "aarch64": 241}
# From linux/perf_event.h.
TYPE_SOFTWARE: Final = 1
COUNT_TASK_CLOCK: Final = 1
ATTRIBUTES: Final = struct.Struct("IIQ24xQ16x")  # type, size, config and flags
INHERIT: Final = 1 << 1
EXCLUDE_KERNEL: Final = 1 << 5  # needs fewer rights; the task clock still counts system time
CLOSE_ON_EXEC: Final = 1 << 3


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", action="store_true", help="report CPU time, with child processes")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("costs"):
        config.pluginmanager.register(CostReporter())


def open_task_clock() -> int:
    """Return a descriptor that reads the nanoseconds of this thread and its future descendants."""
    flags = INHERIT | EXCLUDE_KERNEL
    attributes = ATTRIBUTES.pack(TYPE_SOFTWARE, ATTRIBUTES.size, COUNT_TASK_CLOCK, flags)
    syscall = ctypes.CDLL(None, use_errno=True).syscall
    descriptor = syscall(PERF_EVENT_OPEN[platform.machine()], attributes, 0, -1, -1, CLOSE_ON_EXEC)
    if descriptor < 0:
        raise pytest.UsageError(
            f"--costs cannot open the task clock ({os.strerror(ctypes.get_errno())}): "
            "run `sudo sysctl kernel.perf_event_paranoid=2`"
        )
    return descriptor


@dataclass
class Cost:
    """The seconds that some tests took, with their fixtures."""

    cpu_s: float = 0.0
    children_s: float = 0.0  # the part of `cpu_s` in other processes
    elapsed_s: float = 0.0
    tests: int = 0


class CostReporter:
    """Measures in the process that runs a test, and adds up in the one that gets its reports."""

    def __init__(self) -> None:
        self._clock = open_task_clock()
        self._all_at_start_s = 0.0
        self._own_at_start_s = 0.0
        self._tables: dict[str, dict[str, Cost]] = defaultdict(lambda: defaultdict(Cost))

    def _read_clock_s(self) -> float:
        return int.from_bytes(os.read(self._clock, 8), sys.byteorder) / 1e9

    def pytest_runtest_logstart(self) -> None:
        self._all_at_start_s = self._read_clock_s()
        self._own_at_start_s = time.process_time()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown":
            own_s = time.process_time() - self._own_at_start_s
            report.cpu_s = self._read_clock_s() - self._all_at_start_s
            report.children_s = max(report.cpu_s - own_s, 0.0)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        tier = next((each for each in ("full", "slow") if each in report.keywords), "default")
        names = {"tier": tier, "file": report.fspath, "function": report.nodeid.partition("[")[0]}
        for table, name in names.items():
            cost = self._tables[table][name]
            cost.elapsed_s += report.duration
            if report.when == "teardown":
                cost.cpu_s += report.cpu_s
                cost.children_s += report.children_s
                cost.tests += 1

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for table, costs in self._tables.items():
            terminalreporter.section(f"seconds by {table}")
            terminalreporter.line(f"    CPU children elapsed  tests  {table}")
            for name, cost in sorted(costs.items(), key=lambda row: -row[1].cpu_s)[:ROWS]:
                seconds = f"{cost.cpu_s:7.2f} {cost.children_s:8.2f} {cost.elapsed_s:7.2f}"
                terminalreporter.line(f"{seconds} {cost.tests:6}  {name}")
