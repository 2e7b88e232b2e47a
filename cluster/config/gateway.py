"""Where a gateway listens, under which names it is reached, and by whom."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from ipaddress import ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cluster.config.address import Address, ip_address
from cluster.gateway.limits import GatewayLimits

if TYPE_CHECKING:  # a gateway does not read the file
    from cluster.config.models import GatewaySection, TlsSection

LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
LISTEN: Final = Address("127.0.0.1", 7473)


@dataclass(frozen=True, slots=True, kw_only=True)
class Incoming:
    """Where webhooks of one sender arrive, and what becomes of them."""

    path: str
    sender: str  # of hooks.webhooks.incoming_signatures
    secret_file: Path  # a secret on each line
    topic: str  # one that ends in ">" is followed by what the sender calls the event
    token_file: Path | None = None  # as whom they are published
    reply_within: int | None = None  # ms; the sender is told what somebody replies


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """What a gateway is told at its start."""

    listen: Address = LISTEN
    hosts: tuple[str, ...] = ()  # other names under which it is reached
    cors_origins: tuple[str, ...] = ()  # pages of other sites that may ask, like https://a.example
    trusted_proxies: tuple[str, ...] = ()  # addresses and networks whose X-Forwarded-For counts
    certificate: Path | None = None  # what it shows to those who ask
    key: Path | None = None
    insecure: bool = False  # in plaintext although others can be on the way
    log_requests: bool = False
    incoming: tuple[Incoming, ...] = ()
    limits: GatewayLimits = field(default_factory=GatewayLimits)

    @property
    def demands_token(self) -> bool:
        """Whether others than the users of this machine can ask: then nobody may without a
        token, whatever the nodes would allow."""
        is_own = self.listen.is_loopback and all(name.lower() in LOOPBACK for name in self.hosts)
        return not is_own or bool(self.trusted_proxies)

    @property
    def url(self) -> str:
        """Where to find it from this machine, for people."""
        listen = self.listen
        at = Address(LOOPBACK[1], listen.port) if listen.is_unspecified else listen
        return f"{'https' if self.certificate else 'http'}://{at}"

    def is_host(self, name: str) -> bool:
        """Whether it is reached under this name. An address is no name that another site could
        have made to lead here."""
        if name in LOOPBACK or name == self.listen.host.lower():
            return True
        if name in (host.lower() for host in self.hosts):
            return True
        return not self.listen.is_loopback and ip_address(name) is not None


def settings_of(
    section: GatewaySection,
    tls: TlsSection,
    limits: GatewayLimits,
    incoming: tuple[Incoming, ...] = (),
) -> Settings:
    """Those of the gateway beside a node: off loopback it shows the certificate of the node, unless
    it has its own."""
    certificate, key, insecure = section.certificate, section.key, section.insecure
    if not (certificate or key or insecure or section.listen.is_loopback):
        certificate, key, insecure = tls.certificate, tls.key, tls.insecure
    return Settings(
        listen=section.listen,
        hosts=section.hosts,
        cors_origins=section.cors_origins,
        trusted_proxies=section.trusted_proxies,
        certificate=certificate,
        key=key,
        insecure=insecure,
        log_requests=section.log_requests,
        incoming=incoming,
        limits=limits,
    )


def problems(settings: Settings) -> Iterator[tuple[str, str]]:
    """What is wrong with them, each with the name of the setting."""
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
