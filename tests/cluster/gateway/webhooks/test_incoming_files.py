"""Incoming webhooks with hand-written secret files, veto rules, replies, and a leader that dies
between two deliveries."""

import hmac
import http.client
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import pytest
import trio

from tests.harness.ports import free_port_numbers
from tests.harness.processes import RealCluster
from tests.harness.waiting import until

Response = tuple[int, bytes]
SPACES = "It's a Secret to Everybody"
FILES = {
    "plain": b"one\n",
    "windows": "\ufeffone\r\ntwo\r\n".encode(),
    "powershell": "one\r\n".encode("utf-16"),
    "spaces": f"  {SPACES}\n\n".encode(),
    "cut": b"one",
    "empty": b"\n \r\n",
    "marked": "\ufeff".encode(),
    "binary": b"one\xff\x00",
}
RULE = """
[[hooks.veto]]
name = "clean"
topics = "clean"
require = "json.ok"
"""
BOT = """
from tremula import Effect, HookContext, hook, respond

@hook("asked")
def answer(context: HookContext) -> Effect:
    return respond(context.event, context.event.payload.decode() + str(context.event.revision))
"""


def incoming(folder: Path, name: str, more: str = "") -> str:
    """Return the configuration of an incoming webhook with its own path and topic."""
    return f"""
[[webhooks.incoming]]
path = "/{name}"
sender = "hmac"
secret_file = "{folder}/{name}.secret"
topic = "{name}"
{more}
"""


def gateway(port: int) -> str:
    """Return a gateway section that listens on `port`."""
    return f'[gateway]\nlisten = "127.0.0.1:{port}"\n'


def post(port: int, name: str, secret: str, body: bytes = b"{}", **headers: str) -> Response:
    """Send a body with its signature."""
    signature = hmac.digest(secret.encode(), body, sha256).hex()
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        connection.request("POST", f"/{name}", body, {"X-Signature-256": signature, **headers})
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def keyed(body: bytes) -> dict[str, str]:
    """Return the header by which a sender marks its retries."""
    return {"Idempotency-Key": body.decode()}


async def sent(port: int, name: str, secret: str, body: bytes = b"{}", **headers: str) -> Response:
    """Call `post` in a thread."""
    return await trio.to_thread.run_sync(lambda: post(port, name, secret, body, **headers))


async def serving(cluster: RealCluster, *labels: str) -> None:
    """Wait for the gateways of nodes."""

    async def serves(label: str) -> bool:
        status = await cluster.status(label)
        return status is not None and status["gateway"]["problem"] is None

    for label in labels:
        await until(lambda label=label: serves(label), f"the gateway of {label}")  # type: ignore[misc]


@pytest.mark.slow
async def test_each_line_of_a_secret_file_is_a_valid_secret(tmp_path: Path) -> None:
    """Each whole line is a secret, whatever the file's encoding.

    Without a usable secret, all requests get the same 401 and nothing is published. An internal
    problem gives a 503 without details, which go to the log.
    """
    (port,) = free_port_numbers(1)
    for name, data in FILES.items():
        (tmp_path / f"{name}.secret").write_bytes(data)
    (tmp_path / "clean.secret").write_text("one")
    (tmp_path / "nobody.secret").write_text("one")
    (tmp_path / "asked.secret").write_text("one")
    (tmp_path / "bot.py").write_text(BOT)
    settings = "".join(
        [
            gateway(port),
            '[hooks]\nmodules = ["bot"]\n',
            RULE,
            *(incoming(tmp_path, name) for name in (*FILES, "late", "clean")),
            incoming(tmp_path, "nobody", f'token_file = "{tmp_path}/none.token"'),
            incoming(tmp_path, "asked", 'reply_within = "20s"'),
        ]
    )
    async with (
        RealCluster(tmp_path, ["a"], settings=settings) as cluster,
        cluster.client() as client,
    ):
        await serving(cluster, "a")
        wrong = await sent(port, "plain", "two")
        assert wrong[0] == 401
        for name in ("empty", "marked", "binary", "late"):
            assert [await sent(port, name, secret) for secret in ("", "one")] == [wrong, wrong]
        for word in (*SPACES.split(), f"{SPACES} ", ""):
            assert await sent(port, "spaces", word) == wrong
        for name, secret in (
            ("plain", "one"), ("windows", "one"), ("windows", "two"), ("powershell", "one"),
            ("spaces", SPACES), ("cut", "one"),
        ):  # fmt: skip
            assert await sent(port, name, secret, secret.encode()) == (204, b"")
        (tmp_path / "late.secret").write_text("one")
        assert await sent(port, "late", "one", Host="a-tunnel.example") == (204, b"")

        vetoed = await sent(port, "clean", "one", b'{"ok": false}', **{"Tremula-Break-Glass": "me"})
        assert vetoed[0] == 503
        assert b"clean" not in vetoed[1]
        assert await sent(port, "nobody", "one") == vetoed
        assert await sent(port, "clean", "one", b'{"ok": true}') == (204, b"")
        await cluster.until_logged("a", "none.token: it cannot be read")
        log = cluster.nodes["a"].log()
        assert log.count("late.secret: it cannot be read: No such file") == 1
        assert log.count("marked.secret: it is empty") == 1
        assert log.count("none.token: it cannot be read") == 1
        assert "binary.secret: it cannot be read: line 1 is not text" in log

        responses: list[Response] = []

        async def ask() -> None:
            responses.append(await sent(port, "asked", "one", b"n", **keyed(b"n")))

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(ask)
        await ask()
        assert len(set(responses)) == 1, "duplicates get the same response"

        page = await client.read_events(1, pattern=">", limit=1_000)
        topics = [event.topic for event in page.events if not event.topic.startswith("hooks.")]
        assert sorted(topics) == sorted(
            ["plain", "windows", "windows", "powershell", "spaces", "cut", "late", "clean", "asked"]
        )


@pytest.mark.slow
async def test_a_repeated_delivery_is_deduplicated_after_a_leader_kill(tmp_path: Path) -> None:
    """A delivery repeated at another gateway during an election succeeds and creates no second
    event."""
    (tmp_path / "orders.secret").write_text("one")
    ports = dict(zip("abc", free_port_numbers(3), strict=True))
    cluster = RealCluster(tmp_path, ports, settings=incoming(tmp_path, "orders"))
    for label, port in ports.items():
        cluster.nodes[label].settings += gateway(port)

    def bodies() -> Iterator[bytes]:
        yield from (b"%d" % number for number in range(20))

    async with cluster:
        await serving(cluster, *ports)
        leader = await cluster.leader()
        for body in bodies():
            assert await sent(ports[leader], "orders", "one", body, **keyed(body)) == (204, b"")
        await cluster.kill(leader)
        for label in ports.keys() - {leader}:
            for body in (*bodies(), b"new"):

                async def taken(body: bytes = body, label: str = label) -> bool:
                    return (await sent(ports[label], "orders", "one", body, **keyed(body)))[
                        0
                    ] == 204

                await until(taken, "a gateway that takes it")
        async with cluster.client(*(ports.keys() - {leader})) as client:
            page = await client.read_events(1, pattern="orders", limit=1_000)
        assert [event.payload for event in page.events] == [*bodies(), b"new"]
