"""The keys of the `[etcd]` section, and the settings that the etcd port's process starts with."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from cluster.core.config import gateway
from cluster.core.config.gateway_limits import MIB, GatewayLimits
from cluster.core.config.tls import TlsSection
from cluster.core.config.values import address, file_path
from hooks.configuration.parsers import any_string, boolean, integer
from hooks.configuration.tables import setting
from tremula.limits.keys import HISTORY_AGE_MS_DEFAULT, HISTORY_BYTES_DEFAULT, TTL_MS_MAX
from tremula.net.address import Address, parse_address

LISTEN: Final = Address("127.0.0.1", 2379)
BUFFERED_BYTES_MIN: Final = 256 * MIB
"""Memory for the large requests and responses in flight. A range without a limit is one message."""
CONNECTIONS_MAX: Final = 16_384
ADDRESS_CONNECTIONS_MAX: Final = 12_288
"""These replace the defaults of `[limits.gateway]`. Each kube-apiserver has a connection to every
node for each kind of resource, so three of them with 2,000 CRDs need some 6,300."""


def _url_problem(url: str) -> str | None:
    scheme, _, rest = url.partition("://")
    try:
        if scheme in ("http", "https") and not parse_address(rest).is_unspecified:
            return None
    except ValueError:
        pass
    return f"expected a URL that clients can reach, such as https://a.example:2379, got {url!r}"


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdSection:
    """The `[etcd]` section."""

    listen: Address = setting(address, LISTEN, "The address for both gRPC and JSON.")
    advertise_url: str | None = setting(
        any_string.checked(_url_problem),
        None,
        "This port's URL in etcd's member list, which some clients switch to. By default it is"
        " derived from `listen`, and is required if that is a wildcard address.",
    )
    certificate: Path | None = setting(
        file_path, None, "The TLS certificate; by default the node's, if it has one."
    )
    key: Path | None = setting(file_path, None, "The private key of `certificate`.")
    client_ca: Path | None = setting(
        file_path,
        None,
        "The CAs of client certificates; by default the cluster's. Requires `[tls]`.",
    )
    insecure: bool = setting(
        boolean, False, "Serve plaintext, even off loopback or on a node with certificates."
    )
    history_max_age_ms: int = setting(
        integer(1_000, TTL_MS_MAX),
        HISTORY_AGE_MS_DEFAULT,
        "Compact the key history at this age. The highest value of all members applies.",
    )
    history_max_bytes: int = setting(
        integer(4 * MIB, 1 << 40),
        HISTORY_BYTES_DEFAULT,
        "Compact the key history down to this size. The highest value of all members applies.",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdSettings(gateway.Settings):
    """Everything that the etcd port's process needs to start."""

    advertise_url: str | None = None
    client_ca: Path | None = None
    has_node_tls: bool = False

    @property
    def requires_token(self) -> bool:
        """Whether a client needs a token or a certificate, even if the cluster has no tokens."""
        return self.has_node_tls or not (self.listen.is_loopback or self.insecure)

    @property
    def url(self) -> str:
        """The URL that is advertised to clients."""
        return self.advertise_url or f"{'https' if self.certificate else 'http'}://{self.listen}"


def etcd_settings(section: EtcdSection, tls: TlsSection, limits: GatewayLimits) -> EtcdSettings:
    """Return the settings of a node's etcd port, which inherits the node's TLS settings."""
    settings = EtcdSettings(
        listen=section.listen, advertise_url=section.advertise_url, insecure=section.insecure,
        certificate=section.certificate, key=section.key, client_ca=section.client_ca,
        has_node_tls=tls.enabled, limits=_port_limits(limits),
    )  # fmt: skip
    if section.insecure:
        return settings
    settings = replace(settings, client_ca=section.client_ca or tls.ca)
    if section.certificate or section.key:
        return settings
    return replace(settings, certificate=tls.certificate, key=tls.key, insecure=tls.insecure)


def _port_limits(limits: GatewayLimits) -> GatewayLimits:
    defaults, total, each = GatewayLimits(), limits.connections_max, limits.address_connections_max
    if total == defaults.connections_max:
        total = CONNECTIONS_MAX
    if each == defaults.address_connections_max:
        each = min(ADDRESS_CONNECTIONS_MAX, total)
    buffered = max(limits.bodies_bytes_max, BUFFERED_BYTES_MIN)
    return replace(
        limits, connections_max=total, address_connections_max=each, bodies_bytes_max=buffered
    )


def problems(settings: EtcdSettings) -> Iterator[tuple[str, str]]:
    """Yield the key and a message for each invalid setting."""
    yield from gateway.problems(settings)
    if settings.listen.is_unspecified and not settings.advertise_url:
        yield "advertise_url", f"is required, because clients cannot connect to {settings.listen}"
    if settings.client_ca and settings.insecure:
        yield "client_ca", "cannot be combined with insecure: remove one of them"
    elif settings.client_ca and not settings.has_node_tls:
        yield "client_ca", "requires [tls]: nodes accept a client's name only from another node"


def missing_packages() -> str | None:
    """Return what to do if the packages of the etcd port are not installed."""
    if all(map(find_spec, ("jh2", "google", "google.protobuf"))):
        return None
    return "the etcd port needs the extra `etcd`: pip install '.[etcd]' in a checkout"
