"""Tests for address validation: accepted addresses can be dialed, and errors give the reason."""

import socket
import ssl
import subprocess
import sys

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from tremula.net.address import Address, checked_address, parse_address

LABEL = "a" * 63


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "expected host:port"),
        ("7470", "expected host:port, like 127.0.0.1:7470"),
        (":7470", "expected host:port, like 127.0.0.1:7470"),
        ("a.example", "expected host:port, like a.example:7470"),
        ("[::1]", r"like \[::1\]:7470"),
        ("::1:7470", r"in brackets, \[::1\]:7470"),
        ("fe80::1", r"in brackets, before its port: \[fe80::1\]:7470"),
        ("a:b:1", "in brackets"),
        ("a:0", "from 1 to 65535"),
        ("a:65536", "from 1 to 65535"),
        ("a:" + "9" * 5_000, "from 1 to 65535"),
        ("a:x", "from 1 to 65535"),
        ("https://a.example:1", "without https://"),
        ("a:1,b:1", "has several"),
        ("a b:1", "it has ' ' in it"),
        ("a/b:1", "it has '/' in it"),
        ("a\0:1", "in it"),
        ("-a:1", "begins with a hyphen"),
        ("127.0.0..1:7501", "a dot too many"),
        (".a:1", "a dot too many"),
        (".:1", "expected a host name"),
        ("127.0.0.1.7:7470", "not an IPv4 address"),
        ("127.0.0.256:1", "not an IPv4 address"),
        ("127.0.0.08:1", "not an IPv4 address"),
        ("127.0.0.1.:1", "not an IPv4 address"),
        ("[fe80::1%a..b]:1", "or an IPv6 address"),
        ("[1::2::3]:1", "or an IPv6 address"),
        (f"{LABEL}a.example:1", "at most 63 characters, not 64"),
        (f"{LABEL}.{LABEL}.{LABEL}.{LABEL}:1", "at most 253 characters"),
        ("☃.example:1", "cannot be a host name"),
        ("ü" * 63 + ":1", "cannot be a host name"),
    ],
)
def test_addresses_that_cannot_work_are_refused(text: str, reason: str) -> None:
    """The error says what is wrong with the address and what is expected."""
    with pytest.raises(ValueError, match=reason):
        parse_address(text)


@pytest.mark.parametrize(
    ("text", "loopback"),
    [
        ("127.0.0.9:1", True),
        ("127.1:1", True),
        ("[::1]:1", True),
        ("localhost:1", True),
        ("[fe80::1%eth0]:7471", False),
        ("0.0.0.0:65535", False),
        ("a.example:1", False),
        ("a.example.:1", False),
        ("my_project-db_1:1", False),
        ("web.1:1", False),
        ("bücher.example:1", False),
        (f"{LABEL}.{LABEL}.{LABEL}.{LABEL[:61]}:1", False),
    ],
)
def test_addresses_keep_their_text_and_know_loopback(text: str, loopback: bool) -> None:
    """An address prints as it was written, and only machine-local addresses count as loopback."""
    address = parse_address(text)
    assert (str(address), address.is_loopback) == (text, loopback)


def test_host_and_port_can_be_given_separately() -> None:
    """An IPv6 address needs brackets only if a port follows in the same string."""
    assert checked_address("::1", 7470) == checked_address("[::1]", 7470) == Address("::1", 7470)
    with pytest.raises(ValueError, match="from 1 to 65535"):
        checked_address("a", 65_536)


class _NameServer(trio.abc.HostnameResolver):
    """A resolver that fails every lookup without using the network."""

    async def getaddrinfo(self, *question: object) -> list[object]:  # type: ignore[override]
        raise socket.gaierror(socket.EAI_NONAME, "unknown")

    async def getnameinfo(self, *question: object) -> tuple[str, str]:
        raise socket.gaierror(socket.EAI_NONAME, "unknown")


TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
HOSTS = st.one_of(
    st.text("a1.-_é:%[]", max_size=12),
    st.text(max_size=70),
    st.from_regex(r"[0-9a-fx]{1,4}(\.[0-9]{0,3}){0,4}", fullmatch=True),
    st.from_regex(r"fe80::1%.{0,70}", fullmatch=True),
)


@pytest.mark.slow
@given(host=HOSTS)
def test_accepted_addresses_can_be_dialed(host: str) -> None:
    """Resolving an accepted address raises at most OSError, and TLS accepts it as a host name."""
    try:
        address = parse_address(f"{host}:7470")
    except ValueError:
        return

    async def look_up() -> None:
        trio.socket.set_custom_hostname_resolver(_NameServer())
        try:
            await trio.socket.getaddrinfo(address.host, address.port)
        except OSError:
            pass

    trio.run(look_up)
    TLS.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname=address.host)
    assert parse_address(str(address)) == address


def test_checking_an_address_does_not_import_a_node() -> None:
    """Clients and Raft can validate addresses without importing the configuration models."""
    program = "import tremula.net.address, sys; print('pydantic' in sys.modules)"
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert ran.stdout == b"False\n"
