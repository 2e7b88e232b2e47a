"""Start a real node, call it through each interface, and record the shape of the responses."""

import dataclasses
import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from entries import Surface
from typer.testing import CliRunner

import tremula
from cluster.cli.app import app

TIMEOUT_S = 90
HEADERS = ("etag", "location", "retry-after", "www-authenticate")
CONFIG = """
[node]
name = "solo"
data_dir = "data"
[listen]
client = "127.0.0.1:{0}"
peer = "127.0.0.1:{1}"
http = "127.0.0.1:{2}"
[gateway]
listen = "127.0.0.1:{3}"
[hooks]
modules = ["surface_flows"]
[hooks.webhooks]
open_networks = ["127.0.0.1/32"]
[[hooks.handlers]]
name = "audit"
type = "shell"
pattern = "orders.>"
command = ["/bin/sh", "-c", "env > {folder}/hook.env; cat > {folder}/hook.json"]
[[hooks.handlers]]
name = "broken"
type = "shell"
pattern = "broken.>"
retry_count = 0
command = ["/bin/sh", "-c", "echo failed >&2; exit 1"]
"""
WORKFLOWS = """
from tremula import job, workflow

@job("flows")
def part(context):
    return 1

@workflow("flows")
def order(run, item=None):
    run.map("parts", part, [1])
    run.step("reserve", lambda: "reserved")
    run.sleep("settle", "1ms")
    return [run.wait_for_signal(name).content() for name in ("approve", "ship")]
"""


class Recorder:
    """Runs the steps of the scenario. `{name}` in a step stands for `ids[name]`."""

    def __init__(self, surface: Surface, folder: Path, ports: Sequence[int]) -> None:
        self.surface = surface
        self.folder = folder
        self.endpoint = f"127.0.0.1:{ports[0]}"
        self.http_port, self.gateway_port = ports[2:]
        self.ids: dict[str, object] = {"http_port": self.http_port}
        self.is_recording = True
        self.token: str | None = None

    def run(self, command: str, *flags: str) -> Any:
        """Run a command in this process, and record nothing but its native requests."""
        words = shlex.split(self._fill(command))
        end = words.index("--") if "--" in words else len(words)
        environment = {
            "TREMULA_ENDPOINTS": self.endpoint,
            "TREMULA_TIMEOUT": f"{TIMEOUT_S}s",
            "TREMULA_TOKEN": self.token,
        }
        result = CliRunner().invoke(app, [*words[:end], *flags, *words[end:]], env=environment)
        if not isinstance(result.exception, SystemExit | None):
            raise result.exception
        return result

    @contextmanager
    def background(self, command: str) -> Iterator[None]:
        """Run a command in a process of its own until the block ends."""
        words = [sys.executable, "-m", "cluster.cli", *shlex.split(command)]
        environment = {**os.environ, "TREMULA_ENDPOINTS": self.endpoint}
        with subprocess.Popen(words, stdout=sys.stderr, env=environment) as process:
            try:
                yield
            finally:
                process.terminate()

    def cli(self, command: str) -> Any:
        """Record the exit code and the `--json` output. Return the last JSON value."""
        result = self.run(command, "--json")
        errors = result.stderr.splitlines()[-1:] if result.exit_code else []
        values = [json.loads(line) for line in result.stdout.splitlines() or errors]
        if self.is_recording:
            self.surface.add(f"json {command}", [f"<exit>={result.exit_code}"])
        for value in values:
            self.shape(f"json {command}", value, ("code", "exit", "outcome") if errors else ())
        return values[-1] if values else None

    def table(self, command: str) -> Any:
        """Record the JSON output, and the columns of each table that goes to a pipe."""
        lines = self.run(command).stdout.splitlines()
        headers = [
            line.split("\t")
            for previous, line in zip(["", *lines], lines, strict=False)
            if "\t" in line and previous.count("\t") != line.count("\t")
        ]
        assert headers, f"{command} printed no table: {lines}"
        for number, header in enumerate(headers, 1):
            self.surface.add(f"columns {command} #{number}", ordered=header)
        return self.cli(command)

    def plain(self, command: str) -> None:
        """Record output that scripts read as it is. Numbers are masked."""
        result = self.run(command)
        output = re.sub(r"\d+", "N", result.stdout)
        self.surface.add(f"stdout {command}", [f"<exit>={result.exit_code}", f"<text>={output!r}"])

    def http(self, request: str, body: object = None, **headers: str) -> Any:
        """Send `METHOD /path` to the gateway, and record the status, headers and JSON body."""
        method, path = self._fill(request).split()
        data = None if body is None else json.dumps(body)
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        status, received, content = self.fetch(
            self.gateway_port, method, f"/api/v1{path}", data, named
        )
        subject = " ".join(["http", request, *named])
        content_type = received.get("content-type", "").partition(";")[0]
        if self.is_recording:
            present = [f"<{name}>" for name in HEADERS if name in received]
            self.surface.add(subject, [f"<status>={status}", f"<type>={content_type}", *present])
        if not content_type.endswith("json"):
            return content
        value = json.loads(content)
        self.shape(subject, value, ("code", "kind", "outcome") if status >= 400 else ())
        return value

    def fetch(
        self, port: int, method: str, path: str, body: str | None = None, headers: Any = None
    ) -> tuple[int, Any, bytes]:
        connection = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
        credentials = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        try:
            connection.request(method, path, body, {**credentials, **(headers or {})})
            response = connection.getresponse()
            return response.status, response.headers, response.read()
        finally:
            connection.close()

    def wait(self, condition: Callable[[], Any]) -> Any:
        """Poll without recording until the condition holds, so that shapes are repeatable."""
        deadline = time.monotonic() + TIMEOUT_S
        self.is_recording = False
        while not (result := condition()):
            assert time.monotonic() < deadline, "timed out"
            time.sleep(0.05)
        self.is_recording = True
        return result

    def shape(self, subject: str, value: Any, exact: Sequence[str] = (), path: str = "") -> None:
        """Record the names and types of all fields, and the values of the `exact` ones."""
        if not self.is_recording:
            return
        label = f"{subject} {path}".rstrip()
        if not path and not isinstance(value, dict):
            self.surface.add(label, [f"<value>:{_type(value)}"])
        if dataclasses.is_dataclass(value):
            value = {each.name: getattr(value, each.name) for each in dataclasses.fields(value)}
        elif hasattr(value, "_asdict"):
            value = value._asdict()
        if isinstance(value, dict):
            for key, item in value.items():
                name = re.sub(r"^\d+$", "N", str(key))
                suffix = f"={item}" if key in exact else f":{_type(item)}"
                self.surface.add(label, [name + suffix])
                self.shape(subject, item, path=f"{path}.{name}")
        elif isinstance(value, list | tuple):
            types = [_type(item) for item in value]
            if subject.startswith("native") and {*types} not in ({"list"}, {"dict"}, set()):
                self.surface.add(label, ordered=(f":{name}" for name in types))  # a record
                for number, item in enumerate(value):
                    self.shape(subject, item, path=f"{path}[{number}]")
                return
            for item in value:
                self.shape(subject, item, path=f"{path}[]")
            if scalars := {*types} - {"dict", "null"}:
                self.surface.add(label, (f"<item>:{name}" for name in scalars))

    def _fill(self, text: str) -> str:
        return re.sub(r"\{(\w+)\}", lambda match: str(self.ids[match[1]]), text)


def _type(value: object) -> str:
    if value is None:
        return "null"
    if dataclasses.is_dataclass(value):
        return "object"
    types = (bool, int, float, str, bytes, dict, list, tuple)
    name = next((each.__name__ for each in types if isinstance(value, each)), "object")
    return "number" if name in ("int", "float") else name


@contextmanager
def running_node(surface: Surface, folder: Path, ports: Sequence[int]) -> Iterator[Recorder]:
    """Run a one-node cluster with a gateway. It exits when its standard input closes."""
    config = folder / "node.toml"
    config.write_text(CONFIG.format(*ports, folder=folder))
    (folder / "surface_flows.py").write_text(WORKFLOWS)
    recorder = Recorder(surface, folder, ports)
    _record_native_responses(recorder)
    command = [sys.executable, "-m", "cluster.cli", "node", "start", "--until-eof", "--config"]
    environment = {**os.environ, "TREMULA__LOG__LEVEL": "error"}
    with subprocess.Popen(
        [*command, str(config)], stdin=subprocess.PIPE, stdout=sys.stderr, env=environment
    ) as node:

        def is_ready() -> bool:
            assert node.poll() is None, "the node exited"
            try:
                return recorder.fetch(recorder.gateway_port, "GET", "/api/v1/members")[0] == 200
            except ConnectionError:
                return False

        recorder.wait(is_ready)
        yield recorder
    recorder.cli("kv get a --timeout 100ms")
    recorder.cli("node verify --config node.toml")
    recorder.cli("node recover --config node.toml --yes")


def _record_native_responses(recorder: Recorder) -> None:
    """Record the response to every request that a command or the Python client sends."""
    request = tremula.TrioClient.request

    async def recording(client: Any, name: str, *arguments: Any, **options: Any) -> Any:
        result = await request(client, name, *arguments, **options)
        recorder.shape(f"native {name}", result)
        return result

    tremula.TrioClient.request = recording
