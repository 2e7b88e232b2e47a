"""Checks that involve several keys or sections whose values are each valid."""

from collections.abc import Iterator, Mapping
from itertools import combinations
from typing import Any

from cluster.core.config.etcd import EtcdSection, etcd_settings
from cluster.core.config.etcd import problems as etcd_problems
from cluster.core.config.gateway import GatewaySection, origin_warnings, problems, settings_of
from cluster.core.config.gateway_limits import GatewayLimits
from cluster.core.config.incoming_webhooks import CHAT_MS_MAX, CHATS, WebhooksSection
from cluster.core.config.models import (
    ClusterSection,
    JwtSection,
    ListenSection,
    NodeSection,
    RaftSection,
)
from cluster.core.config.problems import dotted
from cluster.core.config.tls import TlsSection
from hooks.configuration.terms import Path, Problem
from tremula.net.address import Address, ip_address

HEARTBEATS_IN_TIMEOUT_MIN = 3  # two lost heartbeats must not cause an election


def relation_problems(sections: Mapping[str, Any]) -> Iterator[Problem]:
    """Yield the contradictions among the sections that were parsed without problems."""
    node: NodeSection | None = sections.get("node")
    cluster: ClusterSection | None = sections.get("cluster")
    listen: ListenSection | None = sections.get("listen")
    tls: TlsSection | None = sections.get("tls")
    gateway: GatewaySection | None = sections.get("gateway")
    etcd: EtcdSection | None = sections.get("etcd")
    if tls:
        yield from _tls(tls)
        yield from _plaintext(tls, listen, cluster)
    if listen:
        yield from _listen(listen, {"gateway": gateway, "etcd": etcd})
    if etcd:
        port = etcd_settings(etcd, tls or TlsSection(), GatewayLimits())
        yield from (Problem(("etcd", key), problem) for key, problem in etcd_problems(port))
    if gateway:
        settings = settings_of(gateway, tls or TlsSection(), GatewayLimits())
        yield from (Problem(("gateway", key), problem) for key, problem in problems(settings))
    if cluster:
        yield from _cluster(cluster, node, listen)
    if webhooks := sections.get("webhooks"):
        yield from _webhooks(webhooks)
    if raft := sections.get("raft"):
        yield from _raft(raft)
    if jwt := sections.get("jwt"):
        yield from _jwt(jwt)


def _jwt(jwt: JwtSection) -> Iterator[Problem]:
    schemes = ("https://", "http://")
    if not jwt.issuer and (jwt.keys or jwt.jwks_url):
        yield Problem(("jwt", "issuer"), f"is required with {'keys' if jwt.keys else 'jwks_url'}")
    if jwt.keys and jwt.jwks_url:
        yield Problem(("jwt", "jwks_url"), "contradicts keys: remove one of them")
    elif jwt.jwks_url and not (jwt.jwks_url.startswith(schemes) and jwt.jwks_url.isascii()):
        yield Problem(("jwt", "jwks_url"), "expected an ASCII URL that starts with https://")
    elif jwt.issuer and not (jwt.keys or jwt.jwks_url or jwt.issuer[0].startswith(schemes)):
        yield Problem(("jwt", "keys"), "or jwks_url is required, because the issuer is not a URL")


def relation_warnings(sections: Mapping[str, Any]) -> Iterator[Problem]:
    """Yield settings that are valid but almost certainly a mistake."""
    gateway: GatewaySection | None = sections.get("gateway")
    for host in gateway.hosts if gateway else ():
        if not host or (set(host.removeprefix("*.")) & set("/:*? ") and ip_address(host) is None):
            yield Problem(
                ("gateway", "hosts"),
                f"{host!r} is not a host name such as tremula.example.com, so it never matches",
            )
    for message in origin_warnings(gateway.cors_origins if gateway else ()):
        yield Problem(("gateway", "cors_origins"), message)
    webhooks: WebhooksSection | None = sections.get("webhooks")
    if webhooks and webhooks.incoming and not gateway:
        yield Problem(
            ("webhooks", "incoming"),
            "has no effect, because this node runs no gateway: add a [gateway] section",
        )


def _tls(tls: TlsSection) -> Iterator[Problem]:
    given = {"ca": tls.ca, "certificate": tls.certificate, "key": tls.key}
    missing = [key for key, path in given.items() if path is None]
    if 0 < len(missing) < len(given):
        for key in missing:
            yield Problem(("tls", key), "is required: set ca, certificate and key together")
    if tls.insecure and len(missing) < len(given):
        yield Problem(
            ("tls", "insecure"), "cannot be combined with certificates: remove one or the other"
        )


def _plaintext(
    tls: TlsSection, listen: ListenSection | None, cluster: ClusterSection | None
) -> Iterator[Problem]:
    if tls.enabled or tls.insecure:
        return
    addresses: list[tuple[Path, Address]] = []
    if listen:
        addresses += [(("listen", key), getattr(listen, key)) for key in ("peer", "client", "http")]
    if cluster:
        addresses += [
            (("cluster", "peers", index, "address"), peer.address)
            for index, peer in enumerate(cluster.peers)
        ]
        addresses += [(("cluster", "join", i), address) for i, address in enumerate(cluster.join)]
    for path, address in addresses:
        if not address.is_loopback:
            yield Problem(
                path,
                f"traffic of {address} would leave this machine in plaintext: give [tls] "
                "certificates (`cluster certs init` makes them) or set insecure = true",
            )


def _listen(
    listen: ListenSection, optional: Mapping[str, GatewaySection | EtcdSection | None]
) -> Iterator[Problem]:
    addresses: dict[Path, Address] = {
        ("listen", key): getattr(listen, key) for key in ("peer", "client", "http")
    }
    addresses |= {(name, "listen"): each.listen for name, each in optional.items() if each}
    for (first, taken), (path, address) in combinations(addresses.items(), 2):
        if address == taken:
            yield Problem(path, f"{address} is already the address of {dotted(first)}")
        elif _overlap(address, taken):
            yield Problem(path, f"{address} overlaps with {taken}, the address of {dotted(first)}")


def _overlap(one: Address, other: Address) -> bool:
    """Return whether one address is a wildcard that covers the other."""
    ips = ip_address(one.host), ip_address(other.host)
    if one.port != other.port or None in ips or (":" in one.host) != (":" in other.host):
        return False
    return one.is_unspecified or other.is_unspecified


def _cluster(
    cluster: ClusterSection, node: NodeSection | None, listen: ListenSection | None
) -> Iterator[Problem]:
    if cluster.peers and cluster.join:
        yield Problem(
            ("cluster", "join"),
            "a node either starts a new cluster with its peers or joins one that runs: "
            "remove peers or join",
        )
    names: dict[str, int] = {}
    addresses: dict[Address, int] = {}
    for index, peer in enumerate(cluster.peers):
        path = ("cluster", "peers", index)
        if names.setdefault(peer.name, index) != index:
            yield Problem((*path, "name"), f'"{peer.name}" is listed twice')
        if addresses.setdefault(peer.address, index) != index:
            yield Problem((*path, "address"), f"{peer.address} is listed twice")
        if peer.address.is_unspecified:
            yield Problem((*path, "address"), f"{peer.address} cannot be dialled by peers")
    if node and cluster.peers and node.name not in names:
        yield Problem(
            ("cluster", "peers"),
            f'this node, "{node.name}", is not among them ({", ".join(names)})',
        )
    if not cluster.peers and not cluster.join and listen and listen.peer.is_unspecified:
        yield Problem(
            ("listen", "peer"),
            f"others cannot dial {listen.peer}: name this node and its address in cluster.peers",
        )


def _webhooks(webhooks: WebhooksSection) -> Iterator[Problem]:
    paths: dict[str, int] = {}
    for index, each in enumerate(webhooks.incoming):
        if each.sender in CHATS and (each.reply_within or 0) > CHAT_MS_MAX:
            yield Problem(
                ("webhooks", "incoming", index, "reply_within"),
                f"{each.sender} waits for 3 s: reply_within is at most {CHAT_MS_MAX}ms",
            )
        if paths.setdefault(each.path, index) != index:
            yield Problem(
                ("webhooks", "incoming", index, "path"),
                f'"{each.path}" is listed twice: each sender needs a path of its own',
            )


def _raft(raft: RaftSection) -> Iterator[Problem]:
    shortest = HEARTBEATS_IN_TIMEOUT_MIN * raft.heartbeat_ms
    if raft.election_timeout_min_ms < shortest:
        yield Problem(
            ("raft", "election_timeout_min"),
            f"must be at least {HEARTBEATS_IN_TIMEOUT_MIN} heartbeats, {shortest} ms, "
            f"got {raft.election_timeout_min_ms}",
        )
    if raft.election_timeout_max_ms <= raft.election_timeout_min_ms:
        yield Problem(
            ("raft", "election_timeout_max"),
            f"must be above election_timeout_min ({raft.election_timeout_min_ms} ms): "
            f"candidates that wait equally long split the vote; got {raft.election_timeout_max_ms}",
        )
