"""kube-apiserver and kubectl on three nodes, with the leader killed in the middle."""

import base64
import json
import random
from pathlib import Path

import pytest

from tests.harness.etcd.etcdctl import Etcdctl
from tests.harness.etcd.kubernetes import CONFIG_MAPS, Kubernetes, config_map, open_kubernetes
from tests.harness.etcd.processes import background, responds, run
from tests.harness.etcd.stores import Store
from tests.harness.waiting import until

PROGRAMS = ("etcd", "kubernetes")
NAMES = [f"map-{number:02}" for number in range(25)]
SCHEMA = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
DEFINITION = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "trees.example.com"},
    "spec": {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "trees", "kind": "Tree"},
        "versions": [
            {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": SCHEMA}}
        ],
    },
}
# Validation downloads the OpenAPI document, which takes seconds to build and tests no store.
CREATE = ("create", "--validate=false")


@pytest.mark.slow
@pytest.mark.costly
async def test_kubernetes(store: Store, tmp_path: Path) -> None:
    """Objects are created, changed, listed and deleted, and a watch misses nothing."""
    folder = tmp_path / "kubernetes"
    async with open_kubernetes(store.urls, folder, "--etcd-compaction-interval=5s") as kubernetes:
        kubectl = kubernetes.kubectl
        items = [config_map(name, color="green") for name in NAMES]
        await kubectl(*CREATE, document={"apiVersion": "v1", "kind": "List", "items": items})
        _, old_version = await kubernetes.list(CONFIG_MAPS)
        template = '{.type} {.object.metadata.name} {.object.data.color}{"\\n"}'
        options = "--watch", "--output-watch-events", f"--output=jsonpath={template}"
        command = [*kubernetes.command, "get", "configmaps", *options]
        async with background(command, folder / "watch.log") as watch:
            await watch.until_printed(NAMES[-1])
            await kubectl("patch", "configmap", NAMES[0], "--patch", '{"data": {"color": "red"}}')
            await store.kill_leader()
            await kubectl("patch", "configmap", NAMES[1], "--patch", '{"data": {"color": "blue"}}')
            await kubectl("delete", "configmap", NAMES[2])
            await watch.until_printed("DELETED")
            assert watch.output().splitlines()[len(NAMES) :] == [
                "MODIFIED map-00 red",
                "MODIFIED map-01 blue",
                "DELETED map-02 green",
            ]
        assert await until(lambda: list_in_pages(kubernetes)) == NAMES[:2] + NAMES[3:]
        await store_custom_resource(kubernetes)
        await store_largest_secret(kubernetes)
        etcdctl = Etcdctl(store.urls, tmp_path)
        error = await until(lambda: etcdctl.error("get", "any", f"--rev={old_version}"))
        assert "required revision has been compacted" in error
        exact = {"resourceVersion": old_version, "resourceVersionMatch": "Exact"}
        await until(lambda: responds(kubernetes.http, CONFIG_MAPS, 410, params=exact))


async def list_in_pages(kubernetes: Kubernetes) -> list[str] | None:
    """Return the names, or None if the list's revision was compacted between two pages."""
    command = [*kubernetes.command, "get", "configmaps", "--chunk-size=7", "--output=name"]
    done = await run(command, kubernetes.server.log.parent, check=False)
    if "(Expired)" in done.stderr:
        return None
    assert done.returncode == 0, done.stderr
    return [line.removeprefix("configmap/") for line in done.stdout.splitlines()]


async def store_custom_resource(kubernetes: Kubernetes) -> None:
    await kubernetes.kubectl(*CREATE, document=DEFINITION)
    await until(lambda: responds(kubernetes.http, "/apis/example.com/v1/trees"))
    tree = {"apiVersion": "example.com/v1", "kind": "Tree", "metadata": {"name": "aspen"}}
    await kubernetes.kubectl(*CREATE, document={**tree, "spec": {"height": 20}})
    found = json.loads(await kubernetes.kubectl("get", "trees", "--output=json"))
    assert [item["spec"] for item in found["items"]] == [{"height": 20}]


async def store_largest_secret(kubernetes: Kubernetes) -> None:
    """Create, replace and delete a Secret of 1 MiB."""
    for seed, verb in enumerate(("create", "replace")):
        data = {"key": base64.b64encode(random.Random(seed).randbytes(1 << 20)).decode()}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "large"}, "data": data}
        await kubernetes.kubectl(verb, "--validate=false", document=secret)
        stored = await kubernetes.kubectl("get", "secret", "large", "--output=json")
        assert json.loads(stored)["data"] == data
    await kubernetes.kubectl("delete", "secret", "large")
