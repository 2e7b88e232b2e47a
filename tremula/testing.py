"""Types for testing your own hooks with the `simulated_cluster` pytest fixture.

from tremula.testing import Cluster, SimulatedCluster
"""

from typing import TYPE_CHECKING

from tremula.shadowing import find

if TYPE_CHECKING:
    from simulation.testing import Attempt, Cluster, SimulatedCluster

__all__ = ["Attempt", "Cluster", "SimulatedCluster"]


def _load(name: str) -> object:
    """Import a name on first use, because the simulator loads the whole node."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return find(f"simulation.testing:{name}")


if not TYPE_CHECKING:
    __getattr__ = _load
