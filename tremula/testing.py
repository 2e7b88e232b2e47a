"""What tests of your own hooks import, beside the fixture `simulated_cluster` of pytest.

from tremula.testing import Cluster, SimulatedCluster
"""

from typing import TYPE_CHECKING

from tremula.shadowing import find

if TYPE_CHECKING:
    from simulation.testing import Attempt, Cluster, SimulatedCluster

__all__ = ["Attempt", "Cluster", "SimulatedCluster"]


def _load(name: str) -> object:
    """A name at its first use, as in `tremula`: the simulator is all of a node."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return find(f"simulation.testing:{name}")


if not TYPE_CHECKING:
    __getattr__ = _load
