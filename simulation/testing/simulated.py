"""The object behind the `simulated_cluster` fixture, which runs scenarios under one seed."""

import gc
import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from string import ascii_lowercase
from types import ModuleType
from typing import get_args

import apsw
import trio

from cluster.core.machine.state import CHECKSUMS
from simulation.testing.cluster import Cluster
from simulation.testing.handlers import HookModules, HookSource
from simulation.testing.loop_choice import loop_used_by
from simulation.testing.run import ScenarioRun
from simulation.testing.step_crashes import crashing_steps
from simulation.testing.time_skipping import skip_operation
from simulation.testing.virtual_loop import repeatable_asyncio
from tremula.runtime.project import Loop

NODES_MAX = 9
LIMIT_S = 600.0


class _Default(int):
    """A default in a signature, distinguishable from the same number passed by the caller."""


_NODES_DEFAULT = _Default(3)


class SimulatedCluster:
    """Runs scenarios. The same seed gives the same runs."""

    def __init__(self, seed: int, *, crash_steps: bool = False, nodes: int | None = None) -> None:
        self.crash_steps = crash_steps  # whether to inject crashes at the steps of workflows
        self.seed = seed  # determines every random choice
        self._names = _names(_NODES_DEFAULT if nodes is None else nodes)
        # A test without the marker may rely on the seconds that are simulated after `settle`.
        self._always_recovers = nodes is None
        self._runs = 0
        self._last: ScenarioRun | None = None

    def run[T](
        self,
        scenario: Callable[[Cluster], Awaitable[T]],
        *,
        hooks: Sequence[HookSource] = (),
        nodes: int | Sequence[str] = _NODES_DEFAULT,
        labels: Mapping[str, Mapping[str, str]] | None = None,
        outside: Mapping[str, object] | None = None,
        reload: Sequence[ModuleType] = (),
        within_s: float = LIMIT_S,
        loop: Loop | None = None,
        callbacks: bool | None = None,
    ) -> T:
        """Run `scenario(cluster)` on a fresh cluster with these hooks, and return its result.

        - `hooks`: modules with @hook functions, or their names.
        - `nodes`: the number of nodes, or their names. The default is the `nodes` of the marker
          `simulated_cluster` or of the constructor, and otherwise three.
        - `labels`: labels by node name, for handlers with scope "selector".
        - `outside`: replacements for names in the modules. A dead node cannot call them.
        - `reload`: modules that the hooks import and whose state must die with a node.
        - `within_s`: the virtual seconds that the scenario may take, apart from skipped time.
        - `loop`: "asyncio" or "trio" for the scenario; by default the one that it uses, or trio.
        - `callbacks`: whether the nodes run `@on_startup` and `@on_shutdown`, whose errors then
          fail the test. `loop="asyncio"` implies it. Otherwise they run only for asyncio code, and
          may fail.
        """
        __tracebackhide__ = True
        if not inspect.iscoroutinefunction(scenario):
            raise TypeError("scenario: an async function of one argument, the cluster, is expected")
        if trio.lowlevel.in_trio_run():
            raise RuntimeError("run is called from an ordinary test: def, not async def")
        if loop not in (None, *get_args(Loop)):
            raise ValueError(f'loop={loop!r}: expected "asyncio" or "trio"')
        if callbacks is None and loop == "asyncio":
            callbacks = True
        loop = loop or loop_used_by(scenario, "trio")
        _refuse_open_states()
        names = self._names if nodes is _NODES_DEFAULT else _names(nodes)
        every = {name: dict[str, str]() for name in names}
        for name, given in (labels or {}).items():
            if name not in every:
                raise ValueError(f"labels: no node is called {name!r}, only {', '.join(every)}")
            every[name] |= given
        modules = HookModules(hooks, outside or {}, reload)
        self._runs += 1
        seed = f"{self.seed}/{self._runs}"
        run = self._last = ScenarioRun(seed, every, modules, outside or {}, loop, callbacks)
        run.needs_recovery = self._always_recovers
        run.attempts.crashes_jobs = self.crash_steps
        crashes = crashing_steps() if self.crash_steps else nullcontext()
        with skip_operation(), repeatable_asyncio(), crashes:
            return run.play(Cluster(run), scenario, within_s)

    def story(self) -> list[str]:
        """Return the report of the last run, or an empty list if there was none."""
        return [] if self._last is None else self._last.report.lines()


def _names(nodes: int | Sequence[str]) -> list[str]:
    if isinstance(nodes, int):
        if not 1 <= nodes <= NODES_MAX:
            raise ValueError(f"nodes={nodes}: 1 to {NODES_MAX} are expected")
        return list(ascii_lowercase[:nodes])
    names = list(nodes)
    if isinstance(nodes, str) or not names or len(set(names)) != len(names):
        raise ValueError(f"nodes={nodes!r}: a number or a list of different names is expected")
    return names


def _refuse_open_states() -> None:
    """Refuse to run while a node's state is open in this process, because it would lose its VFS."""
    if not _open_states():
        return  # the usual case, without a collection, whose cost grows with the application
    gc.unfreeze()  # code that ran in this process may have frozen unreferenced states
    gc.collect()
    if open_states := _open_states():
        raise RuntimeError(
            f"close these states of nodes before a simulated run: {', '.join(open_states)}"
        )


def _open_states() -> list[str]:
    return [each.filename for each in apsw.connections() if each.open_vfs == CHECKSUMS]
