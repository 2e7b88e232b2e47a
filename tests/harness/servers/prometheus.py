"""A real Prometheus server on loopback. `./dev programs prometheus` installs it."""

import json
import subprocess
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx

from tests.harness.cleanup import kill_at_exit
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.waiting import TIMEOUT_S, until


class InvalidQuery(Exception):
    """Prometheus could not parse or evaluate a query."""


class Prometheus:
    """The HTTP API of a running server."""

    def __init__(self, http: httpx.AsyncClient, target_count: int) -> None:
        self._http = http
        self._target_count = target_count

    async def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the series of an instant query. A constant is one series without labels."""
        response = (await self._http.post("/api/v1/query", data={"query": expression})).json()
        if response["status"] != "success":
            raise InvalidQuery(response["error"])
        data = response["data"]
        if data["resultType"] in ("scalar", "string"):
            return [{"metric": {}, "value": data["result"]}]
        series: list[dict[str, Any]] = data["result"]
        return series

    async def until_scraped(self) -> None:
        """Wait for a successful scrape of each target that begins after this call."""
        scraped = f"count(timestamp(up) > {time.time()} and up == 1) == {self._target_count}"
        await until(lambda: self.query(scraped), "Prometheus scrapes each target")


@asynccontextmanager
async def running_prometheus(
    program: str, folder: Path, targets: Sequence[str], rule_files: Sequence[Path]
) -> AsyncIterator[Prometheus]:
    """Scrape the targets as the job `tremula`. The server exits if a rule file is invalid."""
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": [str(each) for each in rule_files],
        "scrape_configs": [{"job_name": "tremula", "static_configs": [{"targets": targets}]}],
    }
    address = f"{HOST}:{free_port_numbers(1)[0]}"
    log = folder / "log"
    process = _start([program, f"--web.listen-address={address}"], config, log)

    def is_ready() -> bool:
        assert process.poll() is None, f"Prometheus has exited:\n{log.read_text()}"
        return "Server is ready" in log.read_text()

    try:
        await until(is_ready, log.read_text)
        async with httpx.AsyncClient(base_url=f"http://{address}", timeout=TIMEOUT_S) as http:
            yield Prometheus(http, len(targets))
    finally:
        process.kill()
        process.wait()


def _start(command: Sequence[str], config: object, log: Path) -> subprocess.Popen[bytes]:
    """Start the server in the log's folder, where it finds its configuration and keeps its data."""
    log.parent.mkdir()
    log.with_name("prometheus.yml").write_text(json.dumps(config))
    with log.open("w") as output:
        process = subprocess.Popen(command, cwd=log.parent, stderr=output, start_new_session=True)
    kill_at_exit(process.pid)
    return process
