"""Where nodes say that they can be found."""

from __future__ import annotations

import pytest

from cluster.config import parse_address
from cluster.members.address_book import ADDRESSES_MAX, AddressBook


def book(name: str = "a", *own: str) -> AddressBook:
    return AddressBook(name, f"uid-{name}", [parse_address(text) for text in own])


def test_what_one_node_tells_another_knows() -> None:
    """Of itself, and of those that it has heard of; what is known already is no news."""
    a, b = book("a", "a:1", "10.0.0.1:1"), book("b", "b:1")
    assert a.record("c", "uid-c", "c:1")
    assert b.record_all(a.advertisement()["known"], "10.0.0.1:4000")
    assert not b.record_all(a.advertisement()["known"], "10.0.0.1:4000")
    assert b.find("a", "uid-a") == ["10.0.0.1:1", "a:1"]
    assert b.find("c", "uid-c") == ["c:1"]
    assert b.find("c", "another directory") == []


@pytest.mark.parametrize(
    ("told", "source", "found"),
    [("0.0.0.0:7471", "10.0.0.7:51000", "10.0.0.7:7471"), ("[::]:7471", "[::1]:5", "[::1]:7471")],
)
def test_a_node_that_listens_everywhere_is_where_it_calls_from(
    told: str, source: str, found: str
) -> None:
    """It does not know which of its addresses others see."""
    addresses = book()
    assert addresses.record("b", "uid-b", told, source)
    assert addresses.find("b", "uid-b") == [found]


def test_what_was_heard_outlives_the_process() -> None:
    """The next one may have to find the others from a new place of its own."""
    before, after = book(), book()
    before.record("b", "uid-b", "old:1")
    before.record("b", "uid-b", "new:1")
    after.restore(before.encode())
    assert after.find("b", "uid-b") == ["new:1", "old:1"]


@pytest.mark.parametrize("told", ["127.0.0..1:1", "b", "", "0.0.0.0:1"])
def test_what_cannot_be_dialled_is_not_kept(told: str) -> None:
    """Peers say what their files say."""
    addresses = book()
    assert not addresses.record("b", "uid-b", told)
    assert addresses.find("b", "uid-b") == []


def test_only_the_newest_addresses_are_kept() -> None:
    """A node that moves every day does not fill the memory."""
    addresses = book()
    for number in range(ADDRESSES_MAX + 1):
        addresses.record("b", "uid-b", f"b-{number}:1")
    assert addresses.find("b", "uid-b")[0] == f"b-{ADDRESSES_MAX}:1"
    assert len(addresses.find("b", "uid-b")) == ADDRESSES_MAX


def test_nodes_that_forget_different_addresses_fall_silent() -> None:
    """With more addresses about than are kept, each has what is news to the next."""
    books = [AddressBook(name, f"uid-{name}", []) for name in "acd"]
    for number in range(3 * ADDRESSES_MAX):
        books[number % 3].record("b", "uid-b", f"b-{number}:1")
    told = [book for book in books if book.has_news()]
    for _ in range(100):  # what they say at once crosses on the way
        said = [(book, book.advertisement()["known"]) for book in told]
        told = []
        for book in books:
            heard = [book.record_all(rows, "") for other, rows in said if other is not book]
            if any(heard) and book.has_news():
                told.append(book)
    assert told == []
