"""Validate `host:port` addresses from configuration, options, client endpoints and the membership.

Resolving or dialling an accepted address can raise only `OSError`; for other host names, Python's
codec raises other errors. Whether the host exists is not checked.
"""

import ipaddress
import string
from typing import Final, NamedTuple

import idna

NAME_CHARACTERS_MAX: Final = 253  # RFC 1035, section 2.3.4, as text and without the last dot
LABEL_CHARACTERS_MAX: Final = 63
PORT_MAX: Final = 65_535

_ZONE_CHARACTERS: Final = frozenset(string.ascii_letters + string.digits + "-_.:")

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


class Address(NamedTuple):
    """A host name or IP address and a TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """True when traffic to this address cannot leave the machine.

        A name other than localhost counts as remote: what it resolves to may change.
        """
        ip = ip_address(self.host)
        return self.host == "localhost" if ip is None else ip.is_loopback

    @property
    def is_unspecified(self) -> bool:
        """True for 0.0.0.0 and ::, which can be listened on but not dialled."""
        ip = ip_address(self.host)
        return ip is not None and ip.is_unspecified


def parse_address(text: str) -> Address:
    """Parse `host:port` or `[ipv6]:port`, or raise `ValueError`."""
    if "://" in text:
        raise ValueError(f"expected host:port without {text.partition('://')[0]}://, got {text!r}")
    if "," in text:
        raise ValueError(f"one host:port is expected, {text!r} has several")
    host, colon, port = text.rpartition(":")
    if not colon or not host or port.endswith("]"):
        whole = f"127.0.0.1:{port}" if port.isdigit() else f"{text or '127.0.0.1'}:7470"
        raise ValueError(f"expected host:port, like {whole}; got {text!r}")
    if ":" in host and not host.startswith("["):
        raise ValueError(_without_brackets(text, host, port))
    digits = port.lstrip("0")
    if not (port.isascii() and port.isdigit()) or len(digits) > len(str(PORT_MAX)):
        raise ValueError(f"the port must be a number from 1 to {PORT_MAX}, got {port!r}")
    return checked_address(host, int(digits or 0))


def checked_address(host: str, port: int) -> Address:
    """Validate a separate host and port, or raise `ValueError`."""
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    check_host(host)
    if not 1 <= port <= PORT_MAX:
        raise ValueError(f"the port must be a number from 1 to {PORT_MAX}, got {port}")
    return Address(host, port)


def check_host(host: str) -> None:
    """Raise `ValueError` unless `host` is a host name or an IP address without brackets."""
    if ":" in host:
        if ip_address(host) is None:
            raise ValueError(f"{host!r} is not a host name or an IPv6 address like fe80::1%eth0")
        return
    name = _ascii(host)
    if not name:
        raise ValueError(f"expected a host name or an IP address, got {host!r}")
    if len(name) > NAME_CHARACTERS_MAX:
        raise ValueError(
            f"a host name has at most {NAME_CHARACTERS_MAX} characters, {host[:20]!r}... has more"
        )
    labels = name.split(".")
    for label in labels:
        if wrong := _label_problem(label):
            raise ValueError(f"{host!r} is not a host name or an IP address: {wrong}")
    # A name may end in a number, like a container called web.1, unless it also starts with one.
    if name[0].isdigit() and labels[-1].isdigit() and (host[-1] == "." or ip_address(name) is None):
        raise ValueError(
            f"{host!r} is not an IPv4 address, which is four numbers from 0 to 255, like 127.0.0.1"
        )


def ip_address(host: str) -> IpAddress | None:
    """Parse a host as an IP address. Return None for a name."""
    if ":" not in host:
        return _ipv4(host)
    zone = host.partition("%")[2]
    try:
        host.encode("idna")  # refuses `..` in a zone as well
        return ipaddress.IPv6Address(host) if set(zone) <= _ZONE_CHARACTERS else None
    except ValueError:
        return None


def _ipv4(host: str) -> ipaddress.IPv4Address | None:
    """Parse like inet_aton, for which 127.1 and 0x7f.0.0.1 also mean 127.0.0.1."""
    parts = host.split(".")
    if len(parts) > 4 or not all(part.isascii() and part.isalnum() for part in parts):
        return None
    try:
        *high, low = [int(part, _base(part)) for part in parts]
    except ValueError:
        return None
    if any(number > 255 for number in high) or low >= 256 ** (4 - len(high)):
        return None
    return ipaddress.IPv4Address(int.from_bytes(bytes(high).ljust(4, b"\0")) + low)


def _base(number: str) -> int:
    return 16 if number[:2] in ("0x", "0X") else 8 if number[0] == "0" else 10


def _ascii(host: str) -> str:
    """Return the ASCII (IDNA) form of a name, without its trailing dot."""
    if not host.isascii() and len(host) <= NAME_CHARACTERS_MAX:
        try:
            host.encode("idna")  # what sockets and TLS do with it
            host = idna.encode(host, uts46=True).decode()  # what trio looks up
        except UnicodeError as error:
            raise ValueError(f"{host!r} cannot be a host name: {error}") from None
    return host.removesuffix(".")


def _label_problem(label: str) -> str | None:
    if not label:
        return "there is a dot too many"
    if len(label) > LABEL_CHARACTERS_MAX:
        return f"between dots are at most {LABEL_CHARACTERS_MAX} characters, not {len(label)}"
    if label.startswith("-"):
        return f"{label!r} begins with a hyphen"
    invalid = next((each for each in label if not (each.isalnum() or each in "-_")), None)
    return None if invalid is None else f"it has {invalid!r} in it"


def _without_brackets(text: str, host: str, port: str) -> str:
    if ip_address(host) is not None:
        return f"an IPv6 address is written in brackets, [{host}]:{port}"
    if ip_address(text) is not None:
        return f"an IPv6 address is written in brackets, before its port: [{text}]:7470"
    return f"expected host:port, or an IPv6 address in brackets like [::1]:7470; got {text!r}"
