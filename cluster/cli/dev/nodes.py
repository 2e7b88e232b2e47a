"""The nodes of `cluster dev`: their directories, configuration, ports and processes."""

import json
import os
import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import trio

from cluster.cli.console.outcome import Exit, Failure
from cluster.core.access import operator_token
from cluster.core.config import NodeConfig, load
from cluster.core.config.etcd import LISTEN as ETCD_LISTEN
from cluster.core.config.etcd import missing_packages
from cluster.core.machine.access import secrets
from cluster.core.security.certs import LEAF_DAYS_DEFAULT, create_ca, issue
from cluster.core.system.private_files import make_private_directory, open_private, write_private
from tremula.net.address import Address
from tremula.net.connecting import open_stream
from tremula.net.identity import HolderKind
from tremula.net.tls import client_context

NAMES: Final = ("a", "b", "c")
FIRST_PORT: Final = 7470
PORT_BLOCKS: Final = 100
GATEWAY_PORT_OFFSET: Final = 3
"""Offset of the gateway port from the client port."""
ETCD_PORT_OFFSET: Final = 4
"""Offset of the etcd port from the client port. The first node uses etcd's own if it is free."""
STOP_TIMEOUT_S: Final = 60.0  # time to finish handlers and hand over before a node is killed
CLIENT: Final = "dev"  # the name in the client certificate
LOG_TAIL_LINES: Final = 15
COMMAND: Final = (sys.executable, "-P", "-m", "cluster.cli")
"""-P keeps the working directory off the path; it may contain a `cluster.py` or `queue.py`."""


@dataclass(slots=True, kw_only=True)
class DevNode:
    """One node: its configuration and, once started, its process."""

    name: str
    file: Path
    config: NodeConfig
    environment: dict[str, str] = field(default_factory=dict)  # settings from options
    process: trio.Process | None = None

    @property
    def log(self) -> Path:
        return self.file.with_name(f"{self.name}.log")

    @property
    def gateway(self) -> Address:
        """The gateway address. Files written by older versions have no [gateway] section."""
        gateway, client = self.config.gateway, self.config.listen.client
        return (
            gateway.listen if gateway else Address(client.host, client.port + GATEWAY_PORT_OFFSET)
        )

    @property
    def dashboard(self) -> str:
        """The URL of the dashboard."""
        return f"http://{self.gateway}/ui/"

    def _defaults(self) -> dict[str, str]:
        """Return environment overrides for settings that the configuration file leaves unset."""
        defaults = {}
        if not self.config.gateway:
            defaults["TREMULA__GATEWAY__LISTEN"] = str(self.gateway)
        rules, loopback = self.config.hooks.webhooks, '["127.0.0.0/8", "::1/128"]'
        if not rules.open_networks and not rules.owner_networks:
            table = f"{{ open_networks = {loopback}, owner_networks = {loopback} }}"
            defaults["TREMULA__HOOKS__WEBHOOKS"] = table
        return defaults

    async def start(self) -> None:
        """Start the node's process; its output goes to its log file."""
        with open(self.log, "ab", opener=open_private) as log:  # noqa: ASYNC230 - a local file
            self.process = await trio.lowlevel.open_process(
                [*COMMAND, "node", "start", "--until-eof", "--config", str(self.file)],
                # Nothing is sent. The pipe closes when this process exits, for any reason.
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                env={
                    **os.environ,
                    **self._defaults(),
                    **self.environment,
                    "PYTHONPATH": os.pathsep.join(filter(None, sys.path)),
                },
                # Only `cluster dev` gets Ctrl-C, and it stops the nodes gracefully.
                start_new_session=True,
            )

    async def wait_ready(self) -> None:
        """Poll /readyz. Raise Failure with the end of the log if the node exits first."""
        process = self.process
        assert process is not None
        while not await is_ready(self.config.listen.http):
            if process.poll() is not None:
                raise Failure(
                    f"node {self.name} exited with code {process.returncode}:\n{self.tail()}"
                )
            await trio.sleep(0.05)

    async def wait_gateway(self) -> None:
        """Wait until the gateway responds, and the etcd port if there is one."""
        etcd = self.config.etcd_port
        while not await is_ready(self.gateway):  # noqa: ASYNC110 - another process
            await trio.sleep(0.05)
        tls = client_context(etcd.client_ca) if etcd and etcd.client_ca else None
        while etcd and not await is_ready(etcd.listen, tls):  # noqa: ASYNC110
            await trio.sleep(0.05)

    async def stop(self) -> None:
        """Send SIGTERM, then SIGKILL if the node does not exit in time."""
        process = self.process
        if process is None or process.poll() is not None:
            return
        process.send_signal(signal.SIGTERM)
        with trio.move_on_after(STOP_TIMEOUT_S):
            await process.wait()
            return
        process.kill()
        await process.wait()

    def kill(self) -> None:
        if self.process is not None and self.process.poll() is None:
            self.process.kill()

    def tail(self) -> str:
        """Return the last lines of the node's log."""
        lines = self.log.read_text(errors="replace").splitlines()
        return "\n".join(f"  {line}" for line in lines[-LOG_TAIL_LINES:])


def program() -> str:
    """Return how to invoke this program: its name if it is on PATH, or else the full command."""
    own = Path(sys.argv[0])
    found = shutil.which(own.name)
    if found is not None and os.path.samefile(found, own):
        return own.name
    return shlex.join([str(own.absolute())] if own.suffix != ".py" else COMMAND)


async def is_ready(address: Address, tls: ssl.SSLContext | None = None) -> bool:
    """Query a node's /readyz once."""
    with trio.move_on_after(1.0):
        try:
            stream: trio.abc.Stream = await open_stream(address.host, address.port)
        except OSError:
            return False
        if tls is not None:
            stream = trio.SSLStream(
                stream, tls, server_hostname=address.host, https_compatible=True
            )
        async with stream:
            try:
                await stream.send_all(b"GET /readyz HTTP/1.1\r\nHost: dev\r\n\r\n")
                return (await stream.receive_some()).startswith(b"HTTP/1.1 200 ")
            except trio.BrokenResourceError:
                return False
    return False


def prepare(
    data: Path,
    *,
    tls: bool,
    hooks: Path | None,
    fresh: bool = False,
    etcd: bool = False,
    single: bool = False,
) -> list[DevNode]:
    """Return the existing nodes under `data`, or create new ones.

    Nothing is deleted or written until all configuration has been validated.
    """
    names = _node_names(data, single=single, fresh=fresh)
    files = {name: data / f"{name}.toml" for name in names}
    is_new = fresh or not all(file.exists() for file in files.values())
    ports = _choose_ports(names) if is_new else {}
    texts = {
        name: _config_text(name, ports, tls=tls) if is_new else file.read_text()
        for name, file in files.items()
    }
    if hooks is not None:
        texts = {name: _with_hooks(text, hooks) for name, text in texts.items()}
    nodes = [
        DevNode(name=name, file=file, config=load(file, os.environ, text=texts[name]))
        for name, file in files.items()
    ]
    if etcd:
        _add_etcd_ports(nodes, texts)
    if fresh:
        _delete(data)
    if not data.exists():
        make_private_directory(data)
        # The default location is inside the user's project; keep it out of their repository.
        write_private(data / ".gitignore", "*\n")
    if is_new and tls:
        _make_certificates(data / "certs")
    for node in nodes:
        write_private(node.file, texts[node.name])
    _share_token([node.config.node.data_dir for node in nodes])
    for node in nodes:
        listen, optional = node.config.listen, [node.config.etcd.listen] if node.config.etcd else []
        for address in (listen.client, listen.peer, listen.http, *optional):
            if not is_free(address.port):
                raise Failure(
                    f"port {address.port} of node {node.name} is in use",
                    hint=f"Stop any leftover node, or change the port in {node.file}.",
                )
    return nodes


def _node_names(data: Path, *, single: bool, fresh: bool) -> tuple[str, ...]:
    """Return the names of the nodes to run. An existing cluster keeps its size."""
    existing = () if fresh else tuple(name for name in NAMES if (data / name).is_dir())
    if single and len(existing) > 1:
        hint = "Delete it with --fresh, or choose another directory with --data."
        raise Failure(f"the cluster in {data} has three nodes", hint=hint, code=Exit.USAGE)
    was_single = existing == NAMES[:1] and not (data / "b.toml").exists()
    return NAMES[:1] if single or was_single else NAMES


def _add_etcd_ports(nodes: list[DevNode], texts: dict[str, str]) -> None:
    """Turn on the etcd port for this run, on each node whose file has no [etcd] section."""
    if problem := missing_packages():
        raise Failure(problem, code=Exit.USAGE)
    for node in nodes:
        if node.config.etcd is None:
            client = node.config.listen.client
            address = Address(client.host, client.port + ETCD_PORT_OFFSET)
            if node is nodes[0] and is_free(ETCD_LISTEN.port):
                address = ETCD_LISTEN
            node.environment["TREMULA__ETCD__LISTEN"] = str(address)
            node.config = load(node.file, os.environ | node.environment, text=texts[node.name])


def _share_token(directories: list[Path]) -> None:
    """Give all nodes the same operator token."""
    found = (operator_token.read_token(directory) for directory in directories)
    token = next(filter(None, found), None) or secrets.generate_token(os.urandom)
    for directory in directories:
        make_private_directory(directory)
        if operator_token.read_token(directory) != token:
            operator_token.write(directory, token)


def _with_hooks(text: str, hooks: Path) -> str:
    """Return a configuration with `hooks` in place of the previous --hooks value.

    A file is included rather than copied, so that modules next to it are found and changes are
    reloaded.
    """
    text = _INCLUDED.sub("", text).partition(_HOOKS_MARK)[0]
    name = json.dumps(str(hooks.absolute()))
    if hooks.is_dir():
        return f"{text}{_HOOKS_MARK}[hooks]\ndirectory = {name}\n"
    try:
        hooks.open("rb").close()
    except OSError as error:
        raise Failure(f"--hooks {hooks}: {error.strerror}", code=Exit.USAGE) from None
    return f"include = {name}\n{text}"


_INCLUDED: Final = re.compile(r"\Ainclude = .*\n")
_HOOKS_MARK: Final = "\n# From --hooks:\n"


def _config_text(name: str, ports: dict[str, range], *, tls: bool) -> str:
    client, peer, http, gateway = ports[name]
    peers = "".join(
        f'  {{ name = "{each}", address = "127.0.0.1:{ports[each][1]}" }},\n' for each in ports
    )
    text = f"""\
# Node {name} of `cluster dev`. Generated once; you may edit it.

[node]
name = "{name}"
data_dir = "{name}"

[cluster]
name = "dev"
peers = [
{peers}]

[listen]
client = "127.0.0.1:{client}"
peer = "127.0.0.1:{peer}"
http = "127.0.0.1:{http}"

[gateway]
listen = "127.0.0.1:{gateway}"
"""
    if tls:
        text += f"""
[tls]
ca = "certs/ca.crt"
certificate = "certs/{name}.crt"
key = "certs/{name}.key"
"""
    return text


def _delete(data: Path) -> None:
    """Delete the directory of an earlier run, but only if it looks like one."""
    if not data.exists():
        return
    if not (data / "a.toml").exists():
        raise Failure(f"{data} was not created by `cluster dev`, so it was not deleted")
    shutil.rmtree(data)


def _make_certificates(directory: Path) -> None:
    now = datetime.now(UTC)
    create_ca(directory, "dev", now)
    days = LEAF_DAYS_DEFAULT
    for name in NAMES:
        hosts = ("127.0.0.1", "localhost")
        issue(directory, name, kind=HolderKind.NODE, hosts=hosts, days=days, now=now)
    issue(directory, CLIENT, kind=HolderKind.CLIENT, hosts=(), days=days, now=now)


def _choose_ports(names: tuple[str, ...]) -> dict[str, range]:
    """Return the ports of configs/three-node, or the next free block with the same layout.

    Ephemeral ports are unsuitable: the kernel also uses them for outgoing connections, and the
    nodes need the same ports after a restart.
    """
    for block in range(PORT_BLOCKS):
        first = FIRST_PORT + block * 10 * len(NAMES)
        starts = {name: first + 10 * number for number, name in enumerate(names)}
        chosen = {name: range(at, at + GATEWAY_PORT_OFFSET + 1) for name, at in starts.items()}
        if all(is_free(port) for ports in chosen.values() for port in ports):
            return chosen
    raise Failure(f"no free ports from {FIRST_PORT} to {first + 10 * len(NAMES)}")


def is_free(port: int) -> bool:
    """Return whether nothing listens on the port."""
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True
