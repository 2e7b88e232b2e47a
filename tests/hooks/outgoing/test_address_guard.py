"""Which addresses webhooks may connect to. These tests only check addresses and send nothing."""

import pytest

from hooks.outgoing.address_guard import is_allowlisted, networks, refusal

INTERNAL = (
    "127.0.0.1", "127.9.9.9", "10.1.2.3", "172.16.0.1", "172.31.255.255", "192.168.1.1",
    "169.254.169.254", "100.64.0.1", "0.0.0.0", "198.18.0.1", "224.0.0.1", "255.255.255.255",
    "192.0.0.170", "::", "::1", "fe80::1", "fe80::1%eth0", "fd00::1", "fc00::1", "ff02::1",
    "2001:db8::1",
    # Embedded IPv4 addresses: mapped, compatible, NAT64, its local prefix, 6to4 and Teredo.
    "::ffff:127.0.0.1", "::127.0.0.1", "64:ff9b::7f00:1", "64:ff9b:1::7f00:1", "2002:7f00:1::",
    "2001:0:7f00:1::",
)  # fmt: skip
PUBLIC = (
    "1.1.1.1", "172.15.255.255", "172.32.0.1", "100.63.255.255", "100.128.0.1", "192.0.1.1",
    "2606:4700::1111", "::ffff:1.1.1.1", "64:ff9b::101:101",
)  # fmt: skip


@pytest.mark.parametrize("address", INTERNAL)
def test_internal_addresses_are_blocked(address: str) -> None:
    """Private, local, shared and reserved addresses are blocked, also when embedded in IPv6."""
    assert refusal(address) is not None


@pytest.mark.parametrize("address", PUBLIC)
def test_public_addresses_are_allowed(address: str) -> None:
    """Public addresses are allowed, including translated ones and those next to blocked ranges."""
    assert refusal(address) is None


def test_allowed_networks_override_the_block() -> None:
    """Listing a network allows internal receivers in it, while other networks stay blocked."""
    allowed = networks(["127.0.0.0/8", "fd00::/8"])
    assert refusal("127.0.0.1", allowed) is None
    assert refusal("::ffff:127.0.0.1", allowed) is None
    assert refusal("fd00::1", allowed) is None
    assert refusal("10.0.0.1", allowed) is not None
    assert refusal("::1", allowed) is not None


@pytest.mark.parametrize(
    "address",
    ["::ffff:10.0.0.1", "::10.0.0.1", "64:ff9b::a00:1", "64:ff9b:1::a00:1", "2002:a00:1::",
     "2001:0:a00:1:0:0:fefe:fefe", "2001:0:101:101:0:0:f5ff:fffe"],
)  # fmt: skip
def test_allowing_ipv6_does_not_allow_embedded_ipv4(address: str) -> None:
    """Allowing all of IPv6 does not allow 10.0.0.0/8 through a mapped, compatible, NAT64, 6to4 or
    Teredo (server or client) address."""
    everything = networks(["::/0"])
    assert refusal("fd00::1", everything) is None
    assert refusal("::1", everything) is None
    assert refusal(address, everything) is not None
    assert not is_allowlisted(address, everything)
    assert refusal(address, networks(["::/0", "10.0.0.0/8"])) is None


def test_alternative_address_spellings_are_blocked() -> None:
    """Internal addresses are also blocked in upper case, uncompressed or with a zone ID."""
    for address in ("FE80::1%en0", "::FFFF:7F00:1", "0:0:0:0:0:ffff:169.254.169.254", "FD00::1"):
        assert refusal(address) is not None
