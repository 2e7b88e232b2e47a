"""The parameters of a job function that a submitter may set."""

from functools import wraps

import pytest

from tremula import JobContext
from tremula.jobs.arguments import Arguments


def test_released_functions_keep_their_other_parameters() -> None:
    """Neither a default nor what a decorator passes comes from the payload."""

    def with_default(job, folder="own"): ...
    def with_database(job, database): ...
    def typed(job: JobContext, folder: str = "own"): ...

    for function in (with_default, wraps(with_database)(lambda *args: None)):
        with pytest.raises(TypeError, match="annotate its first parameter"):
            Arguments(function).encode(["other"], {})
    assert Arguments(wraps(typed)(lambda *args: None)).encode(["a"], {}) == {"folder": "a"}
