"""Run kube-apiserver on a store, and use it with kubectl or over HTTP."""

import json
import secrets
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import httpx
import trio

from tests.harness.etcd.processes import Background, background, responds, run
from tests.harness.etcd.programs import program
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import make_ca, make_certificate
from tests.harness.waiting import TIMEOUT_S, until

CONFIG_MAPS: Final = "/api/v1/namespaces/default/configmaps"
READY_TIMEOUT_S: Final = 300.0


@dataclass(frozen=True, slots=True)
class Kubernetes:
    """A kube-apiserver that is ready."""

    server: Background
    http: httpx.AsyncClient
    command: list[str]  # kubectl with its connection options
    ready_s: float  # how long the start took

    async def kubectl(self, *arguments: str, document: object = None) -> str:
        """Run kubectl. A document is passed as its file."""
        if document is not None:
            arguments = (*arguments, "--filename=-")
        folder = self.server.log.parent
        return (await run([*self.command, *arguments], folder, json.dumps(document))).stdout

    async def list(self, path: str, **query: Any) -> tuple[list[Any], str]:
        """Return the items of a collection, read page by page, and their resource version."""
        items: list[Any] = []
        while True:
            page = (await self.http.get(path, params=query)).raise_for_status().json()
            items += page["items"]
            if not page["metadata"].get("continue"):
                return items, page["metadata"]["resourceVersion"]
            query["continue"] = page["metadata"]["continue"]


def config_map(name: str, **data: str) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}


@asynccontextmanager
async def open_kubernetes(
    urls: Sequence[str], folder: Path, *options: str
) -> AsyncIterator[Kubernetes]:
    """Start kube-apiserver with these etcd servers, and wait until it is ready."""
    make_ca(folder)
    make_certificate(folder, "server")
    token, (port,) = secrets.token_hex(16), free_port_numbers(1)
    (folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    url, ca = f"https://{HOST}:{port}", folder / "ca.crt"
    command = [
        program("kubernetes", "kube-apiserver"),
        f"--etcd-servers={','.join(urls)}",
        f"--bind-address={HOST}",
        f"--advertise-address={HOST}",
        f"--secure-port={port}",
        "--tls-cert-file=server.crt",
        "--tls-private-key-file=server.key",
        "--endpoint-reconciler-type=none",
        "--service-account-key-file=server.crt",
        "--service-account-signing-key-file=server.key",
        f"--service-account-issuer={url}",
        "--token-auth-file=tokens.csv",
        "--authorization-mode=RBAC",
        "--service-cluster-ip-range=127.1.0.0/24",
        *options,
    ]
    kubectl = [program("kubernetes", "kubectl"), f"--server={url}", f"--token={token}"]
    started = trio.current_time()
    async with (
        background(command, folder / "kube-apiserver.log") as server,
        httpx.AsyncClient(
            base_url=url,
            headers={"Authorization": f"Bearer {token}"},
            verify=ssl.create_default_context(cafile=ca),
            timeout=TIMEOUT_S,
            trust_env=False,
        ) as http,
    ):

        async def is_ready() -> bool:
            assert server.process.poll() is None, "kube-apiserver exited"
            await trio.sleep(0.1)  # each failed check costs it time, and fills its log
            return await responds(http, "/readyz")

        await until(is_ready, "kube-apiserver is ready", timeout_s=READY_TIMEOUT_S)
        ready_s = trio.current_time() - started
        await until(lambda: responds(http, "/api/v1/namespaces/default"))
        yield Kubernetes(server, http, [*kubectl, f"--certificate-authority={ca}"], ready_s)
