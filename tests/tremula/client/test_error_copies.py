"""Errors cross the boundary of a process pool."""

import copy
import pickle

import pytest

from tremula.errors import REGISTRY, Rejected, field_names
from tremula.runtime.api.exceptions import GiveUp, Snooze
from tremula.workflows.types import StepFailed

ERRORS = [kind(**{name: name for name in field_names(kind)}) for kind in REGISTRY.values()]
ERRORS += [Rejected("a", "b"), Snooze("1m"), GiveUp("a"), StepFailed("a", "b")]


@pytest.mark.parametrize("error", ERRORS)
def test_an_error_can_be_pickled_and_copied(error: Exception) -> None:
    """It keeps its class, fields and notes."""
    error.add_note("a note")
    for other in (pickle.loads(pickle.dumps(error)), copy.copy(error), copy.deepcopy(error)):
        assert (type(other), other.args, vars(other)) == (type(error), error.args, vars(error))
