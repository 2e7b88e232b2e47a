"""Check the OpenAPI document with third-party tools."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from openapi_spec_validator import validate

from cluster.gateway.pages.openapi import document
from cluster.gateway.routes.table import ROUTES
from tests.cluster.gateway.http_client import Api
from tests.harness.cli_node import running_node
from tests.harness.etcd.programs import program
from tests.harness.gateways import gateway_process
from tests.harness.paths import ROOT
from tests.harness.ports import free_port_numbers
from tests.harness.waiting import TIMEOUT_S

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
CHECKS = (
    "not_a_server_error", "status_code_conformance", "content_type_conformance",
    "response_schema_conformance", "negative_data_rejection",
)  # fmt: skip
BOUND_S = 840  # schemathesis sends thousands of requests, which takes minutes on a busy machine
EXAMPLES = os.environ.get("TREMULA_EXAMPLES_MAX", "3")
"""Examples per route. A higher number finds more bugs and takes longer."""
GENERATOR = os.environ.get("TREMULA_CLIENT_GENERATOR") or shutil.which("openapi-python-client")
USES_CLIENT = """
import sys
sys.path.insert(0, sys.argv[1])
from made import AuthenticatedClient, types
from made.api.events import get_events
from made.api.kv import get_kv, put_kv_by_key
from made.api.queues import post_queues_by_queue_jobs
from made.models import PostQueuesByQueueJobsBody
from io import BytesIO

client = AuthenticatedClient(base_url=sys.argv[2], token=sys.argv[3])
written, refused = (
    put_kv_by_key.sync(
        "by/a client", client=client, body=types.File(BytesIO(b"made")), if_none_match="*"
    )
    for _ in "12"
)
assert (refused.status, refused.outcome) == (412, "did not happen"), refused
page = get_kv.sync(client=client, prefix="by/")
assert [(each.key, each.value, each.revision) for each in page.keys] == [
    ("by/a client", "made", written.revision)
], page
job = PostQueuesByQueueJobsBody(name="send", tags=["made"])
assert post_queues_by_queue_jobs.sync("made", client=client, body=job).is_new
print([each.topic for each in get_events.sync(client=client, after=written.revision - 1).events])
"""


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    """Run a gateway in front of a single node."""
    (port,) = free_port_numbers(1)
    with (
        running_node(tmp_path_factory.mktemp("node")) as endpoint,
        gateway_process(endpoint, f"127.0.0.1:{port}"),
    ):
        yield Api(port)


@pytest.fixture(scope="module")
def token(api: Api) -> str:
    """Create an admin token.

    Without it, the first token that a test creates would lock out all later requests, and their
    refusals would pass every check.
    """
    secret: str = api("POST", "/tokens", {"name": "me", "roles": ["admin"]}).json["token"]
    return secret


def test_the_document_is_valid() -> None:
    """The document is valid OpenAPI 3.1 and has a unique operation id for every route."""
    found = document()
    validate(found)
    operations = [each["operationId"] for path in found["paths"].values() for each in path.values()]
    assert len(operations) == len(set(operations)) == len(ROUTES)


@pytest.mark.costly
def test_the_gateway_conforms_to_the_document(api: Api, token: str) -> None:
    """Valid and invalid requests cause no server error and no undocumented status, type or field,
    and invalid ones are refused."""
    effect = {"publish": {"topic": "reports.due", "payload": ""}}
    schedule = {"timing": {"when": "30 2 * * *"}, "effects": [effect]}
    bearer = f"Bearer {token}"
    for method, path, fields in (
        ("PUT", "/groups/billing", {"pattern": "orders.>", "mode": "competing"}),
        ("POST", "/queues/mail/jobs", {"name": "send"}),
        ("PUT", "/schedules/nightly", schedule),
    ):
        assert api(method, path, fields, Authorization=bearer).status < 300
    command = [
        program("schemathesis", "st"), "--config-file", HERE / "schemathesis.toml", "run",
        f"http://127.0.0.1:{api.port}/api/v1/openapi.json", "--exclude-path", "/events/stream",
        "--header", f"Authorization: {bearer}", "--checks", ",".join(CHECKS),
        "--phases", "coverage,fuzzing", "--max-examples", EXAMPLES,
        "--seed", "1", "--no-shrink", "--generation-database", "none", "--no-color",
        "--request-timeout", str(TIMEOUT_S), "--suppress-health-check", "too_slow",
    ]  # fmt: skip
    hooks = {
        "SCHEMATHESIS_HOOKS": "tests.cluster.gateway.pages.schemathesis_hooks",
        "PYTHONPATH": str(ROOT),
    }
    ran = subprocess.run(
        command, env={**os.environ, **hooks}, capture_output=True, text=True, timeout=BOUND_S
    )
    assert ran.returncode == 0, ran.stdout[-20_000:] + ran.stderr
    # the token stayed valid throughout
    assert api("GET", "/whoami", Authorization=bearer).status == 200


@pytest.mark.skipif(
    GENERATOR is None,
    reason="there is no generator of clients: install openapi-python-client into an environment of "
    "its own, since it needs an older typer, and name it in TREMULA_CLIENT_GENERATOR",
)
def test_a_generated_client_works(api: Api, token: str, tmp_path: Path) -> None:
    """The generated client writes, gets a typed error, reads pages and submits a job."""
    assert GENERATOR is not None
    url = f"http://127.0.0.1:{api.port}/api/v1"
    config = tmp_path / "generator.yml"
    config.write_text(f"http_timeout: {BOUND_S}")  # its default of 5 s fails on a busy machine
    generated = subprocess.run(
        [GENERATOR, "generate", "--url", f"{url}/openapi.json", "--output-path", tmp_path / "made",
         "--meta", "none", "--config", config, "--fail-on-warning"],
        capture_output=True, text=True, timeout=BOUND_S,
        env={**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},  # ruff
    )  # fmt: skip
    assert generated.returncode == 0, generated.stdout + generated.stderr
    python = Path(GENERATOR).resolve().with_name("python")  # has the client's dependencies
    command = [python, "-c", USES_CLIENT, tmp_path, url, token]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=BOUND_S)
    assert ran.returncode == 0, ran.stderr
    assert "hooks.job.submitted" in ran.stdout
