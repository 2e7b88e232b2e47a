"""The limits that seeds shrink exist in the product, and are restored after a run."""

import inspect
import re
from importlib import import_module

import pytest

from cluster.core.raft import driver
from pubsub.log import Tail
from simulation.limits import CORE_LIMITS, NODE_LIMITS, overridden
from simulation.node.models.deduplication import SHORT_WINDOWS
from simulation.node.models.plain import WITHOUT_SHORTCUTS


def test_each_name_is_read_in_its_module() -> None:
    """Overriding a name that has moved to another module would have no effect."""
    for name in (*CORE_LIMITS, *NODE_LIMITS, *SHORT_WINDOWS, *WITHOUT_SHORTCUTS):
        module, _, attribute = name.partition(":")
        if attribute:
            source = inspect.getsource(import_module(module))
            assert len(re.findall(rf"\b{attribute.split('.')[-1]}\b", source)) > 1, name


def test_limits_are_restored_after_a_failure() -> None:
    """Otherwise a run would depend on the runs before it."""
    before = driver.APPLY_ENTRIES_MAX, Tail()._events_max
    limits = {"cluster.core.raft.driver:APPLY_ENTRIES_MAX": 1, "pubsub.log:Tail.events_max": 2}
    with pytest.raises(RuntimeError, match="1, 2"), overridden(limits):
        raise RuntimeError(driver.APPLY_ENTRIES_MAX, Tail()._events_max)
    assert before == (driver.APPLY_ENTRIES_MAX, Tail()._events_max)
