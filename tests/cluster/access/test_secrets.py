"""The text of a token."""

from __future__ import annotations

import re
from hashlib import sha256

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.access.secrets import ID_BYTES, SECRET_BYTES, make, parse_token


def drawn(*parts: bytes) -> str:
    """The token that comes of these random bytes."""
    left = list(parts)

    def take(size: int) -> bytes:
        assert len(left[0]) == size
        return left.pop(0)

    return make(take)


@given(st.binary(min_size=ID_BYTES, max_size=ID_BYTES), st.binary(min_size=32, max_size=32))
def test_a_token_is_taken_apart_as_it_was_made(identity: bytes, secret: bytes) -> None:
    """Letters and digits of one length, with the hash of the secret inside."""
    text = drawn(identity, secret)
    assert re.fullmatch(r"trm_[0-9A-Za-z]{11}_[0-9A-Za-z]{49}", text)
    found = parse_token(text)
    assert found is not None
    assert found == (text[4:15], sha256(text[16:].encode()).digest())


def test_a_new_secret_keeps_the_id() -> None:
    """Rotation makes another secret for the same token."""
    first = drawn(b"\xff" * ID_BYTES, b"\xff" * SECRET_BYTES)
    identity = first[4:15]
    second = parse_token(make(lambda size: b"\x01" * size, identity))
    assert second is not None
    assert second.id == identity
    assert second != parse_token(first)


@given(st.integers(0, 64), st.characters())
def test_a_typo_is_no_token(position: int, character: str) -> None:
    """Any other character anywhere is noticed."""
    text = drawn(b"12345678", b"s" * SECRET_BYTES)
    changed = text[:position] + character + text[position + 1 :]
    assert (parse_token(changed) is None) is (changed != text)


@pytest.mark.parametrize("text", ["", "trm_", "trm__", "a.b.c", "trm_" + "0" * 61, "\udc80"])
def test_other_texts_are_no_tokens(text: str) -> None:
    """Whatever somebody sends in its place."""
    assert parse_token(text) is None
