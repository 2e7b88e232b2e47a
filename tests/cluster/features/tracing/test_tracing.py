"""One trace follows a traceparent through three real nodes, and reaches an OTLP receiver."""

import json
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import httpx
import pytest
import trio

from tests.cluster.features.tracing.traced_handlers import SECRET
from tests.harness.ports import free_ports
from tests.harness.processes import RealCluster
from tests.harness.servers.collector import ExportedSpan, decode_spans, exporter_environment
from tests.harness.servers.receiver import Receiver, responding, running_receiver
from tests.harness.waiting import until

CALLER = "b7ad6b7169203331"
SAMPLED, UNSAMPLED = "1" * 32, "2" * 32
SETTINGS = """
[hooks]
modules = ["tests.cluster.features.tracing.traced_handlers"]
[hooks.webhooks]
open_networks = ["127.0.0.0/8"]
[[hooks.handlers]]
name = "audit"
pattern = "audit.*"
type = "shell"
start = "earliest"
command = ["sh", "-c", "echo $TRACEPARENT >> {folder}/shell"]
"""
CHAIN = ["put", "handler on_order", "job charge", "job send", "webhook ep_mail"]


@asynccontextmanager
async def running(cluster: RealCluster, *arguments: str) -> AsyncIterator[None]:
    """Run a Python program with the environment of the cluster's nodes."""
    environment = {**cluster.cli_environment(), **cluster.environment}
    run = partial(trio.run_process, [sys.executable, *arguments], env=environment)
    async with trio.open_nursery() as nursery:
        await nursery.start(run)
        yield
        nursery.cancel_scope.cancel()


def ancestry(collector: Receiver, trace_id: str, span_id: str) -> list[ExportedSpan]:
    """Return a span and those of its ancestors that were exported, starting with the oldest."""
    spans = {s.id: s for s in decode_spans(collector.received) if s.trace_id == trace_id}
    found: list[ExportedSpan] = []
    while span := spans.get(span_id):
        found.insert(0, span)
        span_id = span.parent_id
    return found


async def until_chain(
    collector: Receiver, traceparent: str, names: list[str]
) -> list[ExportedSpan]:
    """Wait until the span of a traceparent has exactly these ancestors."""
    found = partial(ancestry, collector, *traceparent.split("-")[1:3])
    await until(lambda: [span.name for span in found()] == names, lambda: f"{names}: {found()}")
    return found()


async def sent_traceparent(receiver: Receiver, topic: str, trace_id: str = "") -> str:
    """Wait for a webhook of this topic and trace, and return its header."""

    def find() -> str | None:
        sent = [each for each in receiver.received if json.loads(each.body)["type"] == topic]
        headers = [each.headers.get("traceparent", "") for each in sent]
        return next((each for each in headers if trace_id in each), None)

    return await until(find, f"a webhook for {topic}")


@pytest.mark.slow
@pytest.mark.costly
async def test_one_trace_reaches_from_the_request_to_the_webhook(tmp_path: Path) -> None:
    """Each span has its cause as parent, an unsampled trace has no spans, and none has a value."""
    port = free_ports().client
    with running_receiver(responding(200)) as collector, running_receiver() as receiver:
        environment = {**exporter_environment(collector), "OTEL_SERVICE_NAME": "store"}
        settings = SETTINGS.format(folder=tmp_path)
        cluster = RealCluster(tmp_path, settings=settings, environment=environment)
        cluster.nodes["b"].settings += f'[gateway]\nlisten = "127.0.0.1:{port}"\n'
        async with cluster, cluster.client() as client:
            await client.webhooks.create(f"{receiver.url}/{SECRET}", "mail.*", name="mail")
            await client.webhooks.create(receiver.url, "hooks.job.completed", name="done")

            # A Python program with its own SDK, which also works on the last job.
            program = (
                "-m",
                "tests.cluster.features.tracing.traced_handlers",
                str(cluster.endpoint("a")),
            )
            async with running(cluster, *program):
                sent = await sent_traceparent(receiver, "mail.sent")
                spans = await until_chain(collector, sent, ["checkout", *CHAIN])
                used = await client.query_events(pattern="smtp.used")
                chain = ["checkout", *CHAIN[:-1], "smtp", "publish"]
                await until_chain(collector, used.events[0].traceparent, chain)
            assert spans[1].attributes["tremula.node"] == "a"
            assert spans[1].attributes["service.name"] == "store"
            assert spans[2].attributes["tremula.attempt"] == 2
            assert spans[-1].attributes["http.response.status_code"] == 204

            # HTTP requests, and `cluster job work`.
            await cluster.until_logged("b", "gateway serves")
            worker = "-m", "cluster.cli", "job", "work", "mail", "--"
            command = sys.executable, "-m", "cluster.cli", "pub", "mail.sent", SECRET
            async with running(cluster, *worker, *command), httpx.AsyncClient() as http:
                for trace_id, flags in ((UNSAMPLED, "00"), (SAMPLED, "01")):
                    headers = {"traceparent": f"00-{trace_id}-{CALLER}-{flags}"}
                    url = f"http://127.0.0.1:{port}/api/v1/kv/orders/{SECRET}"
                    (
                        await http.put(url, content=SECRET, headers=headers, timeout=60)
                    ).raise_for_status()
                passed_on = await sent_traceparent(receiver, "mail.sent", UNSAMPLED)
                assert passed_on == f"00-{UNSAMPLED}-{CALLER}-00"
                sent = await sent_traceparent(receiver, "mail.sent", SAMPLED)
                start = ["PUT /api/v1/kv/{key}", *CHAIN[:2]]
                spans = await until_chain(
                    collector, sent, [*start, *CHAIN[2:4], "publish", CHAIN[4]]
                )
                assert spans[0].parent_id == CALLER

            sent = await sent_traceparent(receiver, "hooks.job.completed", SAMPLED)
            await until_chain(collector, sent, [*start, "job charge", "webhook ep_done"])
            shell = tmp_path / "shell"
            lines = await until(lambda: [x for x in shell.read_text().split() if SAMPLED in x])
            await until_chain(collector, lines[0], [*start, "publish", "handler audit"])
            await cluster.until_converged()

    spans = decode_spans(collector.received)
    failed = [span for span in spans if "error.type" in span.attributes]
    assert {(span.name, span.attributes["tremula.attempt"]) for span in failed} == {(CHAIN[1], 1)}
    assert len({span.trace_id for span in spans} - {SAMPLED}) == 1  # that of the program
    assert not any(SECRET.encode() in request.body for request in collector.received)


@pytest.mark.slow
async def test_a_collector_that_never_responds_delays_nothing(tmp_path: Path) -> None:
    """Without a limit on the final flush, the node would not exit within the test's timeout."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        environment = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{silent.getsockname()[1]}",
            "OTEL_EXPORTER_OTLP_TIMEOUT": "3600",
            "OTEL_BSP_MAX_QUEUE_SIZE": "8",
            "OTEL_BSP_MAX_EXPORT_BATCH_SIZE": "4",
        }
        async with RealCluster(tmp_path, "a", environment=environment) as cluster:
            async with cluster.client() as client:
                for _ in range(50):
                    await client.publish("t", b"", traceparent=f"00-{SAMPLED}-{CALLER}-01")
            assert await cluster.stop("a") == 0
            assert "dropping" not in cluster.nodes["a"].log()


async def test_doctor_reports_a_collector_that_refuses_spans(tmp_path: Path) -> None:
    """The node keeps serving."""
    with running_receiver(responding(400)) as collector:
        cluster = RealCluster(tmp_path, "a", environment=exporter_environment(collector))
        async with cluster, cluster.client() as client:
            await client.publish("t", b"", traceparent=f"00-{SAMPLED}-{CALLER}-01")

            async def is_reported() -> bool:
                findings = await client.request("doctor.node")
                return ("tracing", "warning") in {(f["check"], f["level"]) for f in findings}

            await until(is_reported)


@pytest.mark.slow
async def test_a_node_without_the_extra_says_what_to_install(tmp_path: Path) -> None:
    """It still passes a traceparent on."""
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['opentelemetry'] = None")
    cluster = RealCluster(tmp_path, "a")
    path = f"{tmp_path}:{cluster.cli_environment()['PYTHONPATH']}"
    cluster.nodes["a"].environment = {"OTEL_TRACES_EXPORTER": "otlp", "PYTHONPATH": path}
    async with cluster, cluster.client() as client:
        await cluster.until_logged("a", "pip install '.[otel]'")
        await client.with_meta(traceparent=f"00-{SAMPLED}-{CALLER}-01").put("k", b"")
        page = await client.query_events(pattern="hooks.kv.*")
        assert page.events[0].traceparent == f"00-{SAMPLED}-{CALLER}-01"


@pytest.mark.slow
def test_nothing_is_imported_while_tracing_is_off() -> None:
    """That holds for nodes and gateways."""
    code = """
import sys, cluster.cli.daemon, cluster.gateway.__main__
for environment in ({}, {"OTEL_TRACES_EXPORTER": "otlp", "OTEL_SDK_DISABLED": "true"}):
    with cluster.features.tracing.export.exporting(environment, {}, sys.exit):
        assert "opentelemetry" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code], check=True)
