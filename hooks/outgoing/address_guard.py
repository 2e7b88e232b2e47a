"""SSRF protection: allow requests only to the public internet and to configured networks.

A node is inside the network, so a webhook URL could make it call other nodes, databases or a
cloud's metadata service. Each address is checked after DNS resolution, and the connection goes to
exactly that address. If an IPv6 address embeds IPv4 addresses, each of them must be allowed too.

Pure code, no I/O.
"""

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

_RESERVED_IPV4: Final[tuple[Network, ...]] = tuple(
    map(
        ip_network,
        (
            # From IANA's special-purpose address registries: not hosts on the internet.
            "0.0.0.0/8", "10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16",
            "172.16.0.0/12", "192.0.0.0/24", "192.0.2.0/24", "192.31.196.0/24", "192.52.193.0/24",
            "192.88.99.0/24", "192.168.0.0/16", "192.175.48.0/24", "198.18.0.0/15",
            "198.51.100.0/24", "203.0.113.0/24", "224.0.0.0/4", "240.0.0.0/4",
        ),
    )
)  # fmt: skip
_PUBLIC_IPV6: Final = IPv6Network("2000::/3")
_RESERVED_IPV6: Final = (
    # From the same registries. 6to4 (2002) and Teredo (2001::) can embed any IPv4 address.
    IPv6Network("2001::/23"), IPv6Network("2001:db8::/32"), IPv6Network("2002::/16"),
    IPv6Network("3fff::/20"),
)  # fmt: skip
_NAT64: Final = IPv6Network("64:ff9b::/96")
_NAT64_LOCAL: Final = IPv6Network("64:ff9b:1::/48")
_MAPPED: Final = IPv6Network("::ffff:0:0/96")
_COMPATIBLE: Final = IPv6Network("::/96")  # deprecated; starts with :: and ::1
_ADVICE: Final = "to allow it, add it to open_networks in [hooks.webhooks] on every node"


def networks(texts: Iterable[str]) -> tuple[Network, ...]:
    """Parse networks in CIDR notation. Raises ValueError."""
    return tuple(ip_network(text) for text in texts)


def refusal(address: str, allowed: Sequence[Network] = ()) -> str | None:
    """Return why requests to an address are forbidden, or None if they are allowed."""
    if all(_is_public(each) or _contains(allowed, each) for each in _destinations(address)):
        return None
    return f"{address} is not a public address; {_ADVICE}"


def destination_problem(
    host: str, addresses: Iterable[str], allowed: Sequence[Network], *, has_tls: bool
) -> str | None:
    """Return why requests to a host with these addresses are forbidden, or None."""
    for address in addresses:
        name = "" if host == address else f"{host}: "
        if reason := refusal(address, allowed):
            return f"{name}{reason}"
        if not has_tls and not is_allowlisted(address, allowed):
            return f"{name}a public address requires https, unless it is in open_networks"
    return None


def is_allowlisted(address: str, allowed: Sequence[Network]) -> bool:
    """Return whether the allowed networks contain an address and all that it embeds."""
    return all(_contains(allowed, each) for each in _destinations(address))


def _contains(allowed: Sequence[Network], address: Address) -> bool:
    return any(address in network for network in allowed)


def _destinations(text: str) -> Sequence[Address]:
    """Return the addresses that packets can reach: this one, and embedded IPv4 addresses."""
    address = ip_address(text.partition("%")[0])
    if isinstance(address, IPv4Address):
        return [address]
    last = IPv4Address(int(address) & 0xFFFFFFFF)
    if address in _MAPPED or address in _NAT64:  # only the embedded address is a real host
        return [last]
    if address in _NAT64_LOCAL or (address in _COMPATIBLE and int(address) > 1):
        return [address, last]
    embedded = (address.sixtofour,) if address.sixtofour else address.teredo or ()
    return [address, *embedded]


def _is_public(address: Address) -> bool:
    if isinstance(address, IPv4Address):
        return not any(address in network for network in _RESERVED_IPV4)
    return address in _PUBLIC_IPV6 and not any(address in network for network in _RESERVED_IPV6)
