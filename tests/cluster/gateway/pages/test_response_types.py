"""Real responses of every operation match the OpenAPI document."""

import json
import shutil
from pathlib import Path

import pytest

from cluster.gateway import schemas
from cluster.gateway.pages.openapi import document, operation_of
from cluster.gateway.protocol.bodies import JSON
from cluster.gateway.requests.route_call import PREFIX
from cluster.gateway.routes.table import ROUTES
from cluster.gateway.schemas.jobs import JobContent, JobSubmission, QueueDefinition
from hooks.configuration.spellings import without_unit
from tests.cluster.gateway.examples import HANDLER, METHODS, ExampleRunner
from tests.cluster.gateway.live import live_gateway
from tests.strict_schema import StrictSchemas
from tremula.jobs.options import JobOptions, QueueOptions


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("curl") is None, reason="install curl")
def test_every_response_matches_its_schema(tmp_path: Path) -> None:
    """Undeclared fields fail, so an untyped object cannot pass."""
    strict, problems = StrictSchemas(document()["components"]["schemas"]), {}
    with live_gateway(tmp_path, HANDLER) as live:
        token = live.api("POST", "/tokens", {"name": "me", "roles": ["admin"]}).json["token"]
        walk = ExampleRunner(f"http://127.0.0.1:{live.api.port}{PREFIX}", token, Path("/dev/null"))
        walk.prepare()
        for route in sorted(ROUTES, key=lambda route: METHODS.index(route.method)):
            if route.path.endswith("/ok-to-stop"):
                continue  # a single node cannot be stopped; /members/health has the same type
            status, body = walk.run(route)
            assert status < 400, (route.path, body)
            content = operation_of(route)["responses"][str(status)]["content"]
            if route.response_type is schemas.Key:
                headers = {"Accept": JSON, "Authorization": f"Bearer {token}"}
                body = live.api("GET", "/kv/greeting", **headers).body
            if JSON in content:
                assert content[JSON]["schema"] not in ({}, {"type": "object"})
                problems[route.method, route.path] = strict.problem(
                    json.loads(body), content[JSON]["schema"]
                )
    assert {route: problem for route, problem in problems.items() if problem} == {}


def test_http_has_all_job_and_queue_options_of_the_python_client() -> None:
    """Both are converted by the same functions."""
    job = JobSubmission.__annotations__.keys() - JobContent.__annotations__.keys()
    job -= {"rate_jobs", "rate_ms"}  # the form of `rate` in effects
    for http, python in (job, JobOptions), (QueueDefinition.__annotations__, QueueOptions):
        assert set(map(without_unit, http)) == python.__annotations__.keys()
