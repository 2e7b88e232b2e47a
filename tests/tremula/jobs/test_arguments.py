"""The parameters of a job function that a submitter may set."""

from functools import wraps

import pydantic
import pytest

import tremula
from tremula import JobContext
from tremula.jobs.arguments import Arguments, UnknownArgument
from tremula.jobs.definition import definition_of


def arguments_of(function) -> Arguments:
    return definition_of(tremula.job("queue")(function)).arguments


def test_an_untyped_function_keeps_its_optional_parameters() -> None:
    """They come from the payload only if the context is annotated."""

    def with_default(job, folder="own"): ...
    def typed(job: JobContext, folder: str = "own"): ...

    with pytest.raises(TypeError, match="annotate its first parameter"):
        arguments_of(with_default).encode(["other"], {})
    assert arguments_of(wraps(typed)(lambda *args: None)).encode(["a"], {}) == {"folder": "a"}


def test_only_an_empty_payload_means_the_defaults() -> None:
    """Otherwise a misspelt `dry_run` would run the job for real."""

    def purge(job: JobContext, dry_run: bool = False): ...

    arguments = arguments_of(purge)
    for payload in (None, b"", {}):
        assert arguments.decode(payload).args == (False,)
    for payload in ([True], 0, '{"dry_run": true}'):
        with pytest.raises(TypeError, match="expected a JSON object"):
            arguments.decode(payload)
    with pytest.raises(UnknownArgument):
        arguments.decode({"dryrun": True})


def test_a_pydantic_field_is_no_default() -> None:
    """The function would receive the `FieldInfo`."""

    def page(job: JobContext, size: int = pydantic.Field(3)): ...

    with pytest.raises(TypeError, match="only inside a pydantic model"):
        arguments_of(page)
