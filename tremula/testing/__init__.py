"""Three clusters for testing your own code, each with a pytest fixture (docs/guides/testing.md).

`FakeCluster` records effects, `LocalCluster` is a real node, and `SimulatedCluster` injects faults
on virtual time. The second needs a `cluster` program, and the last the full distribution.
"""

from typing import TYPE_CHECKING, Final

from tremula.shadowing import find, require_full_distribution

if TYPE_CHECKING:
    from simulation.testing import Attempt, Cluster, SimulatedCluster
    from tremula.testing.fake_cluster import FakeCluster
    from tremula.testing.fake_hooks import HookRun
    from tremula.testing.fake_jobs import SubmittedJob
    from tremula.testing.fake_runs import SentSignal
    from tremula.testing.local_cluster import LocalCluster

__all__ = [
    "Attempt",
    "Cluster",
    "FakeCluster",
    "HookRun",
    "LocalCluster",
    "SentSignal",
    "SimulatedCluster",
    "SubmittedJob",
]

_OWN_MODULES: Final = {
    "FakeCluster": "fake_cluster",
    "HookRun": "fake_hooks",
    "LocalCluster": "local_cluster",
    "SentSignal": "fake_runs",
    "SubmittedJob": "fake_jobs",
}


def _load(name: str) -> object:
    """Import a name on first use, because the simulator loads the whole node."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name in _OWN_MODULES:
        return find(f"{__name__}.{_OWN_MODULES[name]}:{name}")
    require_full_distribution("the simulator")
    return find(f"simulation.testing:{name}")


if not TYPE_CHECKING:
    __getattr__ = _load
