"""The request that shows which certificates are in use on a node."""

from typing import Any, Final

from cluster.core.node.node import Node
from cluster.core.security.certs import CertificateInfo

CLIENTS_LISTED_MAX: Final = 1_000


async def status(node: Node) -> dict[str, Any]:
    """`certificate.status`: describe the certificates that this node and its clients use."""
    await node.certificates.reload()
    files = node.credentials.files
    subjects = (
        (each.session.peer.subject for each in node.server.connections) if node.server else ()
    )
    clients = [*dict.fromkeys(each for each in subjects if each and not each.is_node)]
    return {
        "node": node.name,
        "certificate": files and files.value.certificate and _describe(files.value.certificate),
        "issuer": files and files.value.issuer and files.value.issuer.key_id,
        "authorities": [_describe(each) for each in files.value.authorities] if files else [],
        "problem": files and files.problem,
        "clients": [
            {"name": each.name, "key_id": each.key_id, "issuer": each.authority}
            for each in clients[:CLIENTS_LISTED_MAX]
        ],
    }


def _describe(info: CertificateInfo) -> dict[str, Any]:
    expires_ms = int(info.not_after.timestamp() * 1000)
    return {
        "name": info.name,
        "serial": info.serial,
        "key_id": info.key_id,
        "expires_ms": expires_ms,
    }
