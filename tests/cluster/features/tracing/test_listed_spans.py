"""Each span that the reference lists is exported, for code on a node and in a worker."""

import re
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from tests.harness.paths import ROOT
from tests.harness.ports import free_ports
from tests.harness.processes import RealCluster
from tests.harness.servers.collector import ExportedSpan, decode_spans, exporter_environment
from tests.harness.servers.receiver import Receiver, responding, running_receiver
from tests.harness.waiting import TIMEOUT_S, until
from tests.harness.worker_processes import SUPERVISED, WorkerProcess

MODULE = "tests.cluster.features.tracing.traced_workflows"
SETTINGS = f"""
[hooks]
modules = ["{MODULE}"]
[hooks.webhooks]
open_networks = ["127.0.0.0/8"]
"""
CALLER = "b7ad6b7169203331"
SAMPLED = {"node": "1" * 32, "worker": "2" * 32, "own_sdk": "3" * 32}  # trace ids, by place
UNSAMPLED = "4" * 32


def listed_attributes() -> list[set[str]]:
    """Return the attributes of each span in the reference."""
    section = (ROOT / "docs/reference/tracing.md").read_text().split("\n## Spans\n")[1]
    rows = re.findall(r"^\|.*\| (?:server|client|consumer) \|(.*)\|$", section, re.MULTILINE)
    return [set(re.findall(r"`([\w.]+)`", row)) for row in rows]


async def until_trace(collector: Receiver, place: str) -> dict[str, ExportedSpan]:
    """Wait until each span of a place's trace was exported once, and return them by name."""
    handler = f"handler {place}.on_order"
    parents = {
        "put": "PUT /api/v1/kv/{key}",
        handler: "put",
        "job fulfil": handler,
        "step charge": "job fulfil",
        "step ship": "job fulfil",
        "webhook ep_out": "step ship",
    }

    def exported() -> list[ExportedSpan]:
        return [s for s in decode_spans(collector.received) if s.trace_id == SAMPLED[place]]

    def edges() -> list[tuple[str, str]]:
        spans = exported()
        names = {span.id: span.name for span in spans}
        return sorted((s.name, names.get(s.parent_id, "")) for s in spans if s.name in parents)

    await until(lambda: set(edges()) >= parents.items(), lambda: f"{place} has only {edges()}")
    assert [name for name, _ in edges() if name.startswith("step")] == ["step charge", "step ship"]
    return {span.name: span for span in exported()}


@pytest.mark.slow
@pytest.mark.costly
async def test_each_listed_span_is_exported_wherever_its_code_runs(tmp_path: Path) -> None:
    """Only the variables are needed. A program that has set up an SDK keeps its own spans."""
    port = free_ports().client
    with running_receiver(responding(200)) as collector, running_receiver() as receiver:
        variables = exporter_environment(collector)
        settings = f'{SETTINGS}[gateway]\nlisten = "127.0.0.1:{port}"\n'
        environment = {**variables, "PLACE": "node"}
        cluster = RealCluster(tmp_path, "a", settings=settings, environment=environment)
        async with cluster, cluster.client() as client, httpx.AsyncClient() as http:
            await client.webhooks.create(receiver.url, "shipped", name="out")
            await cluster.until_logged("a", "gateway serves")

            async def order(place: str, traceparent: str) -> None:
                url = f"http://127.0.0.1:{port}/api/v1/kv/{place}"
                headers = {"traceparent": traceparent}
                (await http.put(url, headers=headers, timeout=TIMEOUT_S)).raise_for_status()

            with ExitStack() as workers:
                for place in ("worker", "own_sdk"):
                    arguments = str(cluster.endpoint("a")), tmp_path, *SUPERVISED, MODULE
                    workers.enter_context(WorkerProcess(*arguments, PLACE=place, **variables))
                unsampled = f"00-{UNSAMPLED}-{CALLER}-00"
                for place in SAMPLED:
                    await order(place, unsampled)
                await until(lambda: len(receiver.received) >= len(SAMPLED), "a webhook for each")
                assert {each.headers["traceparent"] for each in receiver.received} == {unsampled}
                for place, trace_id in SAMPLED.items():
                    await order(place, f"00-{trace_id}-{CALLER}-01")
                traces = {place: await until_trace(collector, place) for place in SAMPLED}

    assert UNSAMPLED not in {span.trace_id for span in decode_spans(collector.received)}
    for place, spans in traces.items():
        names = ["PUT /api/v1/kv/{key}", "put", f"handler {place}.on_order", "webhook ep_out"]
        names += ["job fulfil", "step ship"]
        for name, attributes in zip(names, listed_attributes(), strict=True):
            assert attributes <= spans[name].attributes.keys(), (place, name)
        assert [name for name in spans if "error.type" in spans[name].attributes] == ["step charge"]
        process = spans["step ship"].attributes.get("tremula.process")
        assert process == (None if place == "own_sdk" else place)
