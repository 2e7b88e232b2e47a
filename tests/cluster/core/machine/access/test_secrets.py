"""Tests for the string format of tokens."""

import re
from hashlib import sha256

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.machine.access.secrets import ID_BYTES, SECRET_BYTES, generate_token, parse_token


def token_from(*parts: bytes) -> str:
    """Return the token that is generated from the given random bytes."""
    remaining = list(parts)

    def take(size: int) -> bytes:
        assert len(remaining[0]) == size
        return remaining.pop(0)

    return generate_token(take)


@given(st.binary(min_size=ID_BYTES, max_size=ID_BYTES), st.binary(min_size=32, max_size=32))
def test_generated_token_parses(identity: bytes, secret: bytes) -> None:
    """A token has a fixed alphanumeric format and parses into its id and the secret's hash."""
    text = token_from(identity, secret)
    assert re.fullmatch(r"trm_[0-9A-Za-z]{11}_[0-9A-Za-z]{49}", text)
    parsed = parse_token(text)
    assert parsed is not None
    assert parsed == (text[4:15], sha256(text[16:].encode()).digest())


def test_a_new_secret_keeps_the_id() -> None:
    """Rotation generates a new secret for the same token id."""
    first = token_from(b"\xff" * ID_BYTES, b"\xff" * SECRET_BYTES)
    token_id = first[4:15]
    second = parse_token(generate_token(lambda size: b"\x01" * size, token_id))
    assert second is not None
    assert second.id == token_id
    assert second != parse_token(first)


@given(st.integers(0, 64), st.characters())
def test_typo_invalidates_a_token(position: int, character: str) -> None:
    """Changing any single character makes a token invalid."""
    text = token_from(b"12345678", b"s" * SECRET_BYTES)
    changed = text[:position] + character + text[position + 1 :]
    assert (parse_token(changed) is None) is (changed != text)


@pytest.mark.parametrize("text", ["", "trm_", "trm__", "a.b.c", "trm_" + "0" * 61, "\udc80"])
def test_other_strings_are_not_tokens(text: str) -> None:
    """Strings that are not tokens fail to parse."""
    assert parse_token(text) is None
