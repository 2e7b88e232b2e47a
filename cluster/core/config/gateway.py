"""The keys of the `[gateway]` section, and the settings that a gateway process starts with."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from ipaddress import ip_network
from pathlib import Path
from typing import Final

from cluster.core.config.gateway_limits import GatewayLimits
from cluster.core.config.incoming_webhooks import Incoming as Incoming
from cluster.core.config.tls import TlsSection
from cluster.core.config.values import address, file_path
from hooks.configuration.parsers import any_string, array, boolean
from hooks.configuration.tables import keys_of, setting
from tremula.net.address import Address, ip_address

LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
LISTEN: Final = Address("127.0.0.1", 7473)
_ORIGIN: Final = re.compile(r"(https?)://([a-z0-9_.-]+|\[[0-9a-f:]+\])(?::([0-9]{0,9}))?")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewaySection:
    """The `[gateway]` section."""

    listen: Address = setting(address, LISTEN, "The address to listen on.")
    hosts: tuple[str, ...] = setting(
        array(any_string),
        (),
        "Other host names of the gateway, such as `db.example.com` or `*.example.com`. IP addresses"
        " need not be listed.",
    )
    cors_origins: tuple[str, ...] = setting(
        array(any_string), (), 'Origins that may use the API, such as `"https://app.example.com"`.'
    )
    trusted_proxies: tuple[str, ...] = setting(
        array(any_string), (), "Addresses or networks whose `X-Forwarded-For` header is trusted."
    )
    certificate: Path | None = setting(
        file_path, None, "The TLS certificate; off loopback, by default the node's."
    )
    key: Path | None = setting(file_path, None, "The private key of `certificate`.")
    insecure: bool = setting(
        boolean, False, "Allow plaintext off loopback, for a proxy that terminates TLS."
    )
    log_requests: bool = setting(boolean, False, "Log one line for each request.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings(GatewaySection):
    """Everything that a gateway process needs to start."""

    incoming: tuple[Incoming, ...] = ()
    limits: GatewayLimits = field(default_factory=GatewayLimits)

    @property
    def requires_token(self) -> bool:
        """Whether other machines can reach the gateway. Every request then needs a token, even if
        the nodes allow anonymous access."""
        is_own = self.listen.is_loopback and all(name.lower() in LOOPBACK for name in self.hosts)
        return not is_own or bool(self.trusted_proxies)

    @property
    def url(self) -> str:
        """The URL of the gateway from this machine, for display."""
        listen = self.listen
        at = Address(LOOPBACK[1], listen.port) if listen.is_unspecified else listen
        return f"{'https' if self.certificate else 'http'}://{at}"

    def is_host(self, name: str) -> bool:
        """Return whether this is a host name of the gateway. Off loopback any IP address is,
        because DNS rebinding needs a name."""
        if name in LOOPBACK or name == self.listen.host.lower():
            return True
        spellings = name, f"*.{name.partition('.')[2]}"  # one label, as in a certificate
        if any(host.lower() in spellings for host in self.hosts):
            return True
        return not self.listen.is_loopback and ip_address(name) is not None


def settings_of(
    section: GatewaySection,
    tls: TlsSection,
    limits: GatewayLimits,
    incoming: tuple[Incoming, ...] = (),
) -> Settings:
    """Return the settings of a node's gateway. Off loopback it uses the node's certificate, unless
    it has its own."""
    values = {name: getattr(section, name) for name in keys_of(GatewaySection)}
    settings = Settings(**values, incoming=incoming, limits=limits)
    if section.certificate or section.key or section.insecure or section.listen.is_loopback:
        return settings
    return replace(settings, certificate=tls.certificate, key=tls.key, insecure=tls.insecure)


def browser_origin(entry: str) -> str | None:
    """Return an entry of `cors_origins` as browsers send it (RFC 6454, section 6.2), or None if
    no browser would."""
    if (match := _ORIGIN.fullmatch(entry.lower())) is None:
        return None
    scheme, host, digits = match.groups()
    # Browsers read a host that ends in a number as an IPv4 address.
    if host.startswith("[") or host.rpartition(".")[2].isdigit():
        if (parsed := ip_address(host.strip("[]"))) is None:
            return None
        host = f"[{parsed}]" if host.startswith("[") else str(parsed)
    port = int(digits or _DEFAULT_PORTS[scheme])
    if not 0 < port <= 65_535:
        return None
    return f"{scheme}://{host}" if port == _DEFAULT_PORTS[scheme] else f"{scheme}://{host}:{port}"


def origin_warnings(entries: tuple[str, ...]) -> Iterator[str]:
    """Yield a message for each entry of `cors_origins` that is accepted but can never match."""
    for entry in entries:
        if browser_origin(entry) is None:
            yield (
                f"{entry!r} never matches: expected a scheme, an ASCII host name (the xn-- form of"
                " an international one) and an optional port, like https://a.example:8443"
            )


def problems(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield the key and a message for each invalid setting."""
    if (settings.certificate is None) != (settings.key is None):
        yield "key", "a certificate and its key belong together"
    if settings.insecure and settings.certificate:
        yield "insecure", "contradicts the certificate beside it: take one of them out"
    if not (settings.listen.is_loopback or settings.certificate or settings.insecure):
        yield (
            "listen",
            f"tokens on their way to {settings.listen} would leave this machine in plaintext: it "
            "needs a certificate, or insecure where something else encrypts",
        )
    for origin in settings.cors_origins:
        scheme, _, site = origin.partition("://")
        if scheme not in ("http", "https") or not site or set(site) & set("/*?# "):
            yield "cors_origins", f"{origin!r} is not the origin of a site, like https://a.example"
    for each in settings.trusted_proxies:
        try:
            ip_network(each)
        except ValueError as error:
            yield "trusted_proxies", f"{error}; an address or a network is, like 10.0.0.0/8"
