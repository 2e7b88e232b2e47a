"""Lossless reading and writing of JSON."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tremula.values import zoned_json
from tremula.values.exact_json import Number, dumps, dumps_in_steps, loads

numbers = st.from_regex(
    r"-?(0|[1-9][0-9]{0,30})(\.[0-9]{1,30})?([eE][+-]?[0-9]{1,4})?", fullmatch=True
)
texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=5)


def _names(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


documents = st.recursive(
    numbers | texts.map(_names) | st.sampled_from(["null", "true", "false"]),
    lambda inner: (
        st.lists(inner, max_size=4).map(lambda each: f"[{', '.join(each)}]")
        | st.dictionaries(texts.map(_names), inner, max_size=4).map(
            lambda each: f"{{{', '.join(f'{name}: {value}' for name, value in each.items())}}}"
        )
    ),
    max_leaves=12,
)


@pytest.mark.slow
@given(documents)
def test_a_round_trip_is_exact(text: str) -> None:
    """Numbers keep their exact spelling in a round trip, whatever their length or size."""
    assert dumps(loads(text), ensure_ascii=False) == text
    assert dumps_in_steps(loads(text), ensure_ascii=False) == text


@pytest.mark.slow
@given(st.recursive(st.none() | st.integers() | texts, lambda inner: st.lists(inner), max_leaves=5))
def test_plain_values_match_the_json_module(value: Any) -> None:
    """Values without special numbers are read and written as by the standard `json` module."""
    assert loads(json.dumps(value)) == value
    assert dumps(value, indent=1) == json.dumps(value, indent=1)


@pytest.mark.parametrize("leaf", ["1", "1.10"])
@pytest.mark.parametrize(("opening", "closing"), [("[", "]"), ('{"a": ', "}")])
def test_any_depth_can_be_written(opening: str, closing: str, leaf: str) -> None:
    """The parser accepts more levels than Python code or the standard encoder can recurse."""
    levels = 60_000
    value = loads(leaf)
    for _ in range(levels):
        value = [value] if opening == "[" else {"a": value}
    assert dumps(value) == opening * levels + leaf + closing * levels


def test_a_value_that_no_reader_could_parse_is_not_stored() -> None:
    """Payloads and values are written with `zoned_json`, which keeps the encoder's limit."""
    value: list[object] = []
    for _ in range(200_000):
        value = [value]
    with pytest.raises(RecursionError):
        zoned_json.dumps(value)


def test_a_container_may_repeat_but_not_contain_itself() -> None:
    """Without recursion, nothing else would end a cycle."""
    shared: list[object] = [Number("1.10")]
    assert dumps([shared, {"a": shared}]) == '[[1.10], {"a": [1.10]}]'
    shared.append({"a": shared})
    with pytest.raises(ValueError, match="Circular"):
        dumps(shared)


def test_unknown_types_go_through_default() -> None:
    """Unknown types go through `default`, also next to a `Number`, and raise without it."""
    assert dumps({"a": b"x", "b": Number("1.0")}, default=bytes.decode) == '{"a": "x", "b": 1.0}'
    with pytest.raises(TypeError, match="bytes cannot be encoded as JSON"):
        dumps([b"x", Number("1.0")])


@pytest.mark.parametrize("text", ["NaN", "[-Infinity]", '{"a": 1, "b": 2, "a": 1}', "[01]"])
def test_ambiguous_or_invalid_json_is_rejected(text: str) -> None:
    """NaN, infinity and duplicate keys, which `json` accepts, are rejected like invalid syntax."""
    with pytest.raises(ValueError, match=r"is not valid JSON|appears twice|delimiter"):
        loads(text)
