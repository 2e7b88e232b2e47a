"""Where requests may go: to the public internet, and to networks that the configuration opens.

A node stands inside, and whoever names a receiver could have it ask what is inside: other nodes,
databases, the metadata service of a cloud. An address is judged as a number, after the name was
looked up, and the very address that was judged is connected to. An IPv6 address that carries IPv4
ones leads to these: each of them is judged, and nothing else opens the way to it.

Deciding code.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from ipaddress import (
    IPv4Address,
    IPv4Network,
    IPv6Address,
    IPv6Network,
    ip_address,
    ip_network,
)
from typing import Final

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

_CLOSED: Final[tuple[Network, ...]] = tuple(
    map(
        ip_network,
        (
            # of IANA's registries of special addresses: what is no host on the internet
            "0.0.0.0/8", "10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16",
            "172.16.0.0/12", "192.0.0.0/24", "192.0.2.0/24", "192.31.196.0/24", "192.52.193.0/24",
            "192.88.99.0/24", "192.168.0.0/16", "192.175.48.0/24", "198.18.0.0/15",
            "198.51.100.0/24", "203.0.113.0/24", "224.0.0.0/4", "240.0.0.0/4",
        ),
    )
)  # fmt: skip
_PUBLIC_IPV6: Final = IPv6Network("2000::/3")
_CLOSED_IPV6: Final = (
    # of the same registries; 6to4 (2002) and Teredo (2001::) carry an IPv4 address that may be any
    IPv6Network("2001::/23"), IPv6Network("2001:db8::/32"), IPv6Network("2002::/16"),
    IPv6Network("3fff::/20"),
)  # fmt: skip
_NAT64: Final = IPv6Network("64:ff9b::/96")
_NAT64_LOCAL: Final = IPv6Network("64:ff9b:1::/48")
_MAPPED: Final = IPv6Network("::ffff:0:0/96")
_COMPATIBLE: Final = IPv6Network("::/96")  # of old; its first two are "any" and loopback


def networks(texts: Iterable[str]) -> tuple[Network, ...]:
    """Networks as people write them; a ValueError says what is wrong."""
    return tuple(ip_network(text) for text in texts)


def refusal(address: str, opened: Sequence[Network] = ()) -> str | None:
    """Why nothing may be sent to an address, or None."""
    if all(_is_public(each) or _has(opened, each) for each in _meant(address)):
        return None
    return f"{address} is not on the internet, and no opened network has it"


def is_opened(address: str, opened: Sequence[Network]) -> bool:
    """Whether the configuration opened networks that have an address, and what it leads to."""
    return all(_has(opened, each) for each in _meant(address))


def _has(opened: Sequence[Network], address: Address) -> bool:
    return any(address in network for network in opened)


def _meant(text: str) -> Sequence[Address]:
    """Where packets to an address go: there, and to the IPv4 addresses that it carries."""
    address = ip_address(text.partition("%")[0])
    if isinstance(address, IPv4Address):
        return [address]
    last = IPv4Address(int(address) & 0xFFFFFFFF)
    if address in _MAPPED or address in _NAT64:  # nobody has such an address itself
        return [last]
    if address in _NAT64_LOCAL or (address in _COMPATIBLE and int(address) > 1):
        return [address, last]
    inside = (address.sixtofour,) if address.sixtofour else address.teredo or ()
    return [address, *inside]


def _is_public(address: Address) -> bool:
    if isinstance(address, IPv4Address):
        return not any(address in network for network in _CLOSED)
    return address in _PUBLIC_IPV6 and not any(address in network for network in _CLOSED_IPV6)
