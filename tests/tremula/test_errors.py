"""The registry of errors: complete, documented, and the same on both ends of the wire."""

import dataclasses
import inspect
from typing import Any

import msgpack
import pytest

from tremula import errors
from tremula.errors import (
    REGISTRY,
    Compacted,
    DefiniteError,
    NoLeader,
    OtherDefinite,
    OtherUnknown,
    OutcomeUnknown,
    Overloaded,
    Rejected,
    Timeout,
    TremulaError,
    field_names,
    from_wire,
)
from tremula.values.rejection import Rejection

EXAMPLES = {
    bool: True,
    str: "word",
    str | None: "word",
    int: 7,
    int | None: 7,
    list[str]: ["a:1", "b:2"],
    list[int]: [1, 2],
}


def example(error: type[TremulaError]) -> TremulaError:
    """Return an instance with a value in each field."""
    hints = {field.name: field.type for field in dataclasses.fields(error)}
    return error(**{name: EXAMPLES[hints[name]] for name in field_names(error)})


def test_every_error_is_registered() -> None:
    """A class that is not in the registry would arrive as an unknown error."""
    classes = {
        item
        for _, item in inspect.getmembers(errors, inspect.isclass)
        if issubclass(item, TremulaError)
    }
    assert set(REGISTRY.values()) == classes - {TremulaError, DefiniteError, OutcomeUnknown}
    assert all(error.kind == kind for kind, error in REGISTRY.items())


@pytest.mark.parametrize("kind", REGISTRY)
def test_an_error_survives_the_wire(kind: str) -> None:
    """Class, fields and message are the same at the other end."""
    error = example(REGISTRY[kind])
    back = from_wire(msgpack.unpackb(msgpack.packb(error.to_wire())))
    assert type(back) is type(error)
    assert vars(back) == vars(error)
    assert str(back) == str(error) == error.message()
    assert back.code == error.code


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ([0, "from_the_future", "so it is", {}], OtherDefinite),
        ([1, "from_the_future", "so it is", {}], OtherUnknown),
        ([1, "no_leader", "now unknown", {}], OtherUnknown),
        ([0, "timeout", "now definite", {}], OtherDefinite),
        ([7, "no_leader", "an outcome of the future", {}], OtherUnknown),
        ([0, "compacted", "without its field", {}], OtherDefinite),
        ([0, 5, None, {}], OtherDefinite),
        ([0, "no_leader", "text"], OtherUnknown),
        ("no_leader", OtherUnknown),
        (None, OtherUnknown),
    ],
    ids=repr,
)
def test_an_unknown_error_keeps_its_outcome(value: Any, expected: type[TremulaError]) -> None:
    """An unknown error keeps the outcome that was sent.

    An unreadable one has an unknown outcome.
    """
    assert type(from_wire(value)) is expected


def test_fields_of_a_newer_version_are_left_out() -> None:
    """A field that this version does not know does not hide the error."""
    error = from_wire([0, "compacted", "x", {"first_revision": 5, "archive": "s3://x"}])
    assert isinstance(error, Compacted)
    assert error.first_revision == 5


def test_a_rejection_becomes_an_error_with_its_reason() -> None:
    """`code` is what callers branch on, and the detail is in the message."""
    error = Rejected.of(Rejection("revision_mismatch", "k is at 5"))
    assert error.code == "revision_mismatch"
    assert str(error) == "revision_mismatch: k is at 5"


def test_messages_are_sentences_for_people() -> None:
    """The message says what happened and what it means."""
    assert str(NoLeader()) == "the cluster has no leader at the moment"
    assert str(Overloaded("queue", 5)) == "queue is full (bound 5), try again later"
    assert str(Timeout(50)) == "no answer within 50 ms; the request may still happen"
