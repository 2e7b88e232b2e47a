"""Test the Node.js worker in docs/examples, which uses only HTTP."""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.gateway.http_client import Api
from tests.harness.cli_node import running_node
from tests.harness.gateways import running_gateway
from tests.harness.paths import ROOT
from tests.harness.waiting import until_sync

NODE = os.environ.get("TREMULA_NODE") or shutil.which("node")
WORKER = ROOT / "docs" / "examples" / "worker.mjs"
pytestmark = pytest.mark.skipif(
    NODE is None, reason="Node.js is not installed: install it, or set TREMULA_NODE"
)


@pytest.mark.slow
def test_a_worker_in_node_takes_jobs(tmp_path: Path) -> None:
    """The worker acks with a result and an effect, extends a lease, and nacks a failing job, which
    is retried and then dead."""
    with running_node(tmp_path) as endpoint, running_gateway(endpoint) as port:
        api = Api(port)
        options = {"lease": "3s", "max_attempts": 2, "backoff": ["0s"]}
        assert api("PUT", "/queues/mail", options).status == 200

        def submit(payload: dict[str, Any]) -> str:
            submitted = api("POST", "/queues/mail/jobs", {"name": "send", "payload": payload})
            return f"/queues/mail/jobs/{submitted.json['id']}"

        def state(job: str) -> tuple[str, int]:
            found = api("GET", job).json
            return found["state"], found["attempt"]

        long, wrong, quick = (
            submit({"to": "bob", "seconds": 3.5}),
            submit({}),
            submit({"to": "ann"}),
        )
        assert NODE is not None
        environment = {**os.environ, "TREMULA_API": f"http://127.0.0.1:{port}/api/v1"}
        script = tmp_path / WORKER.name
        # Renew sooner, and extend so often that a pause can use nearly the whole lease.
        source = WORKER.read_text().replace("60_000", "500")
        script.write_text(source.replace("(console.error), 1000)", "(console.error), 200)"))

        def deadline() -> int:
            return api("GET", "/groups/job.mail").json["members"][0]["deadline_elapsed_ms"]

        with subprocess.Popen([NODE, script, "mail"], env=environment) as worker:
            try:
                until_sync(lambda: state(quick) == ("completed", 1))
                until_sync(lambda: state(long) == ("completed", 1))
                until_sync(lambda: state(wrong) == ("dead", 2))
                before = deadline()
                until_sync(lambda: deadline() > before, "the session is renewed")
            finally:
                worker.terminate()
        assert json.loads(api("GET", quick).json["result"]) == {"to": "ann"}
        assert api("GET", "/kv/sent/ann").body == b"yes"
        assert "nobody to send it to" in api("GET", wrong).json["failures"][0]["error"]
