"""Tests for the address book, which holds the addresses that nodes advertise."""

import pytest

from cluster.core.members.address_book import ADDRESSES_MAX, AddressBook
from tremula.net.address import parse_address


def book(name: str = "a", *own: str) -> AddressBook:
    return AddressBook(name, f"uid-{name}", [parse_address(text) for text in own])


def test_advertised_addresses_spread_to_peers() -> None:
    """A node advertises its own and learned addresses, and known ones do not count as new."""
    a, b = book("a", "a:1", "10.0.0.1:1"), book("b", "b:1")
    assert a.record("c", "uid-c", "c:1")
    assert b.record_all(a.advertisement()["known"], "10.0.0.1:4000")
    assert not b.record_all(a.advertisement()["known"], "10.0.0.1:4000")
    assert b.find("a", "uid-a") == ["10.0.0.1:1", "a:1"]
    assert b.find("c", "uid-c") == ["c:1"]
    assert b.find("c", "another directory") == []


@pytest.mark.parametrize(
    ("advertised", "source", "found"),
    [("0.0.0.0:7471", "10.0.0.7:51000", "10.0.0.7:7471"), ("[::]:7471", "[::1]:5", "[::1]:7471")],
)
def test_wildcard_address_uses_the_source_host(advertised: str, source: str, found: str) -> None:
    """A wildcard host is replaced with the source host, as a node cannot know which address peers
    see."""
    addresses = book()
    assert addresses.record("b", "uid-b", advertised, source)
    assert addresses.find("b", "uid-b") == [found]


def test_addresses_survive_a_restart() -> None:
    """Learned addresses survive a restart, so a node that has moved can still find its peers."""
    before, after = book(), book()
    before.record("b", "uid-b", "old:1")
    before.record("b", "uid-b", "new:1")
    after.restore(before.encode())
    assert after.find("b", "uid-b") == ["new:1", "old:1"]


@pytest.mark.parametrize("advertised", ["127.0.0..1:1", "b", "", "0.0.0.0:1"])
def test_invalid_address_is_ignored(advertised: str) -> None:
    """Addresses that cannot be dialed are ignored, since peers advertise whatever is configured."""
    addresses = book()
    assert not addresses.record("b", "uid-b", advertised)
    assert addresses.find("b", "uid-b") == []


def test_only_the_newest_addresses_are_kept() -> None:
    """The oldest address is evicted at the limit, so a node that moves often uses bounded
    memory."""
    addresses = book()
    for number in range(ADDRESSES_MAX + 1):
        addresses.record("b", "uid-b", f"b-{number}:1")
    assert addresses.find("b", "uid-b")[0] == f"b-{ADDRESSES_MAX}:1"
    assert len(addresses.find("b", "uid-b")) == ADDRESSES_MAX


def test_gossip_stops_when_nodes_evict_different_addresses() -> None:
    """Gossip stops even if more addresses circulate than each node can keep."""
    books = [AddressBook(name, f"uid-{name}", []) for name in "acd"]
    for number in range(3 * ADDRESSES_MAX):
        books[number % 3].record("b", "uid-b", f"b-{number}:1")
    senders = [book for book in books if book.has_ungossiped()]
    for _ in range(100):  # messages sent in the same round cross in flight
        messages = [(book, book.advertisement()["known"]) for book in senders]
        senders = []
        for book in books:
            learned = [book.record_all(rows, "") for other, rows in messages if other is not book]
            if any(learned) and book.has_ungossiped():
                senders.append(book)
    assert senders == []
