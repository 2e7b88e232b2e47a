"""Start each application in examples/ with its ./run script, and use it as its README describes."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from tests.cluster.gateway.ui.browser import Page, find_browser, running_browser
from tests.examples.telegram import CHAT, TEXT_CHARS_MAX, TOKEN, telegram
from tests.harness.etcd.programs import program
from tests.harness.paths import ROOT
from tests.harness.ports import free_port_numbers
from tests.harness.processes import RealCluster, live_processes
from tests.harness.servers.databases import Postgres
from tests.harness.servers.receiver import running_receiver
from tests.harness.waiting import until

EXAMPLES = ROOT / "examples"
COMMAND_S = 240  # one command runs the tests of an example, which start clusters
GENERATED = shutil.ignore_patterns(".tremula", "__pycache__", "node_modules", "dist")
NGINX = os.environ.get("TREMULA_NGINX") or shutil.which("nginx")


class Application:
    """A running copy of an example."""

    def __init__(self, name: str, folder: Path) -> None:
        self.folder = folder / name
        self.page = (EXAMPLES / name / "README.md").read_text()
        shutil.copytree(EXAMPLES / name, self.folder, ignore=GENERATED)
        programs = folder / "bin"
        programs.mkdir()
        for command, start in (("cluster", "-m cluster.cli"), ("python3", "")):
            file = programs / command
            file.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} {start} "$@"\n')
            file.chmod(0o755)
        kept = {key: value for key, value in os.environ.items() if not key.startswith("TREMULA")}
        self.environment = {
            **kept,
            "PATH": f"{programs}:{kept['PATH']}",
            "PYTHONPATH": str(ROOT),
            "XDG_STATE_HOME": str(folder / "state"),
        }
        self.output = folder / "output"

    @asynccontextmanager
    async def running(
        self, ended_by: signal.Signals = signal.SIGINT, ready_text: str = "Dashboard:"
    ) -> AsyncIterator[None]:
        """Run the application during the block.

        Stop it with Ctrl-C, which reaches all its processes, or as a supervisor does, by signalling
        only ./run.
        """
        with self.output.open("w") as stream:
            process = await trio.lowlevel.open_process(
                ["./run"],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=stream,
                stderr=stream,
                start_new_session=True,
            )
        try:

            async def ready() -> bool:
                assert process.poll() is None, self.output.read_text()
                return ready_text in self.output.read_text()

            await until(ready, "it runs")
            yield
        finally:
            with trio.CancelScope(shield=True):
                if process.poll() is None:
                    send = os.killpg if ended_by is signal.SIGINT else os.kill
                    send(process.pid, ended_by)
                with trio.move_on_after(COMMAND_S) as deadline:
                    await process.wait()
                if deadline.cancelled_caught:
                    os.killpg(process.pid, signal.SIGKILL)
                    await process.wait()
            print(self.output.read_text())
        assert not deadline.cancelled_caught, "it did not stop"

        await until(lambda: process.pid not in live_processes().values(), "nothing of it is left")

    def add_typescript_client(self) -> None:
        """Copy it to where package.json expects it, two levels above the example."""
        client = "clients/typescript"
        shutil.copytree(ROOT / client, self.folder.parents[1] / client, ignore=GENERATED)
        self.environment["npm_config_prefer_offline"] = "true"

    async def run_documented(self, line: str) -> str:
        """Run a command that must be in the README, and return its output."""
        assert line in self.page.splitlines(), f"its page does not say: {line}"
        return await self.do(line)

    async def do(self, line: str) -> str:
        """Run a shell command in the application's directory, and return its output."""
        with trio.fail_after(COMMAND_S):
            done = await trio.run_process(
                ["sh", "-c", line],
                cwd=self.folder,
                env=self.environment,
                capture_stdout=True,
                capture_stderr=True,
                check=False,
            )
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout.decode()

    async def shows(self, text: str) -> None:
        """Wait until the output of ./run contains `text`."""

        async def ask() -> bool:
            return text in self.output.read_text()

        await until(ask, f"the terminal shows {text!r}")

    async def wait_for_output(self, line: str, text: str) -> None:
        """Wait until a command prints `text`."""

        async def ask() -> bool:
            return text in await self.do(line)

        await until(ask, f"{line} prints {text!r}")


def test_the_readme_lists_every_example() -> None:
    """Each example also has a test in this file."""
    names = {path.name for path in EXAMPLES.iterdir() if (path / "run").exists()}
    page = (EXAMPLES / "README.md").read_text()
    source = Path(__file__).read_text()
    assert [name for name in names if f"[{name}/]({name}/README.md)" not in page] == []
    assert [name for name in names if f'Application("{name}"' not in source] == []


@pytest.mark.slow
@pytest.mark.skipif(NGINX is None, reason="there is no nginx")
async def test_nginx(tmp_path: Path) -> None:
    """Requests reach a service while its lease lives, and get 502 before and after."""
    application, (port,) = Application("nginx", tmp_path), free_port_numbers(1)
    application.environment["PATH"] += f":{Path(str(NGINX)).parent}"
    template = application.folder / "nginx.conf.j2"
    template.write_text(template.read_text().replace(":8080", f":{port}"))
    status = f"curl -s -d '' -o /dev/null -w '%{{http_code}}' http://127.0.0.1:{port}/ || true"
    async with RealCluster(tmp_path, names=("a",)) as cluster, cluster.client() as client:
        application.environment["TREMULA_ENDPOINTS"] = "{}:{}".format(*cluster.endpoint("a"))
        with running_receiver() as service:
            async with application.running(ready_text=""):
                await application.wait_for_output(status, "502")
                async with client.lease("1m") as lease:
                    await client.put("services/web/1", service.url.split("/")[2], lease=lease)
                    await application.wait_for_output(status, "204")
                await application.wait_for_output(status, "502")


@pytest.mark.full
@pytest.mark.skipif(not (Postgres.find() and shutil.which("npm")), reason="needs Postgres and npm")
@pytest.mark.usefixtures("only_dev_cluster")
async def test_shop(tmp_path: Path) -> None:
    """Each committed order is shipped and counted once, also after the leader is killed."""
    shop, (port,) = Application("shop", tmp_path / "examples"), free_port_numbers(1)
    shop.add_typescript_client()
    shop.environment["PORT"] = str(port)
    shop.page, url = shop.page.replace(":8000", f":{port}"), f"http://127.0.0.1:{port}"
    async with shop.running(ready_text="The shop is ready"):
        assert await shop.run_documented(f"curl -d item=tea {url}/orders") == '{"order": 1}'
        assert "out of stock" in await shop.run_documented(f"curl -d item=caviar {url}/orders")
        shipped = {"status": "shipped", "payment": "SUCCESSFUL", "label": "PARCEL-1"}
        await shop.wait_for_output(f"curl {url}/orders/1", json.dumps(shipped))
        await shop.shows("wrote the receipt of order 1")
        assert "was paid" in await shop.run_documented("cat .tremula/receipt-1.txt")
        (leader,) = re.findall(r"\t(\d+)\tyes$", shop.output.read_text(), re.MULTILINE)
        os.kill(int(leader), signal.SIGKILL)
        await shop.do(f"curl -d item=tea {url}/orders")
        await shop.wait_for_output(f"curl {url}/sales", '{"tea": 2}')
        assert (await shop.run_documented("cluster job list default")).count("charge") == 2
    assert not (shop.folder / ".tremula/postgres").exists()


@pytest.mark.full
@pytest.mark.usefixtures("only_dev_cluster")
async def test_kubernetes(tmp_path: Path) -> None:
    """Each change of a ConfigMap reaches the receiver with a valid signature."""
    example = Application("kubernetes", tmp_path)
    example.environment["PATH"] += f":{Path(program('kubernetes', 'kubectl')).parent}"
    async with example.running():
        for color in ("green", "red"):
            await example.shows(f"signed webhook: ConfigMap shop: {{'color': '{color}'}}")
        await example.run_documented("./kubectl.sh create configmap mine --from-literal size=large")
        await example.run_documented("./kubectl.sh delete configmap shop")
        await example.shows("signed webhook: ConfigMap shop: deleted")
        listed = await example.run_documented("cluster kv list /registry/configmaps/default/")
        assert "default/mine" in listed


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.usefixtures("only_dev_cluster")
async def test_orders(tmp_path: Path) -> None:
    """A valid order reaches the warehouse. An unpaid order is dead-lettered, fixed and retried."""
    orders = Application("orders", tmp_path)
    async with orders.running():
        await orders.run_documented("python3 shop.py 1")
        await orders.run_documented("python3 shop.py 2 expired")
        await orders.shows("warehouse: {'order': 1, 'items': ['tea']}")
        await orders.wait_for_output("cluster dlq list payments", "the card of order 2 has expired")
        await orders.run_documented("cluster kv put cards/2 valid")
        await orders.run_documented("cluster job retry payments --state dead --yes")
        assert "usage:" in await orders.do("python3 shop.py two 2>&1 || true")
        await orders.shows("warehouse: {'order': 2, 'items': ['tea']}")
        assert (await orders.run_documented("cluster kv list orders/")).count("packed") == 2
        events = await orders.run_documented("cluster event query --pattern shop.orders-create")
        revision = events.splitlines()[0].split()[0]
        assert "orders.packed" in await orders.do(f"cluster event trace {revision}")
        process = re.search(r"^b\t.*\t(\d+)\t(yes|no)$", orders.output.read_text(), re.MULTILINE)
        assert process is not None
        await orders.do("python3 shop.py 3")
        os.kill(int(process[1]), signal.SIGKILL)
        await orders.do("python3 shop.py 4")
        for number in (3, 4):
            await orders.shows(f"warehouse: {{'order': {number}, 'items': ['tea']}}")


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.usefixtures("only_dev_cluster")
async def test_nightly_export(tmp_path: Path) -> None:
    """The export runs. Without its folder it fails and sends a mail; the retried job then
    succeeds."""
    night = Application("night", tmp_path)
    file = night.folder / "exports" / "orders.csv"
    async with night.running(ended_by=signal.SIGTERM):
        await night.run_documented("""cluster kv put orders/1 '{"item": "tea", "price": 4}'""")
        await night.wait_for_output("cluster schedule list", "night:export")
        await night.run_documented("cluster schedule next night:export")
        await night.run_documented("cluster schedule run night:export")
        await night.wait_for_output("cat exports/orders.csv || true", "1,tea,4")
        await night.run_documented("mv exports elsewhere")
        await night.run_documented("cluster schedule run night:export")
        await night.shows("Subject: export failed")
        await night.shows("there is no folder")
        await night.run_documented("mv elsewhere exports")
        file.unlink()
        await night.run_documented("cluster job retry night --state dead --yes")
        await night.wait_for_output("cluster job list night", "completed")
        await night.wait_for_output("cat exports/orders.csv || true", "1,tea,4")
        await night.do("cluster kv put orders/2 tea && cluster schedule run night:export")
        await night.shows("orders/2 is no order")


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.usefixtures("only_dev_cluster")
async def test_team_memory(tmp_path: Path) -> None:
    """Notes are linked and committed, and questions are answered.

    The bot stores and recalls notes, and handles messages sent while it was down.
    """
    memory = Application("memory", tmp_path)
    with telegram() as server:
        server.queue_user_message("/remember The key is under the mat #door")
        memory.environment["TELEGRAM_API"] = server.url
        memory.environment["TELEGRAM_TOKEN"] = TOKEN
        async with memory.running(ended_by=signal.SIGTERM):
            await memory.do(
                "printf '\\377' > picture && cluster kv put notes/picture --file picture"
            )
            await memory.do("cluster kv put notes/$(printf %0300d 7) 'A pot for #plants.'")
            await memory.run_documented(
                "cluster kv put notes/plants 'Ann waters the #plants on Mondays'"
            )
            await memory.run_documented(
                "cluster kv put notes/light 'The #plants need light #important'"
            )
            await memory.run_documented("cluster kv put notes/who 'Who waters the flowers?'")
            await memory.wait_for_output("cluster kv list related/", "related/plants/light")
            await memory.wait_for_output("cluster kv list related/plants/", "00007")
            await memory.wait_for_output("cluster kv get answers/who || true", "Ann waters")
            await memory.wait_for_output("git -C .tremula/notes log --stat || true", "light.txt")
            await server.until_sent(f"Who are you? cluster kv put people/{CHAT} NAME")
            await memory.do(f"cluster kv put people/{CHAT} ann")
            server.queue_user_message("/remember The key is under the mat #door")
            await server.until_sent("I will remember that.")
            server.queue_user_message("/recall@memory_bot KEY")
            await server.until_sent("The key is under the mat #door")
            server.queue_user_message("/remember\nWater is off on Friday #important")
            await server.until_sent("Water is off on Friday #important")
            await memory.do('cluster kv put notes/long "$(printf %05000d 0) #important"')
            await server.until_sent("0" * TEXT_CHARS_MAX)
            server.queue_user_message("hello")
            server.queue_user_message("/help")
            await server.until_sent("Say /remember TEXT or /recall WORD.")
        assert server.sent_messages.count("I will remember that.") == 2


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.usefixtures("only_dev_cluster")
async def test_team_memory_in_discord(tmp_path: Path) -> None:
    """Signed commands get a response within Discord's time limit, and others get 401."""
    memory = Application("memory", tmp_path)
    key = Ed25519PrivateKey.generate()
    (memory.folder / ".tremula").mkdir()
    (memory.folder / ".tremula" / "discord.key").write_text(
        key.public_key().public_bytes_raw().hex()
    )
    async with memory.running():
        (gateway,) = re.findall(r"Dashboard: (\S+)/ui/", memory.output.read_text())

        def command(number: int, name: str, text: str, signer: Ed25519PrivateKey) -> Any:
            option = {"type": 3, "name": "text", "value": text}
            data = {"id": "1", "type": 1, "name": name, "options": [option]}
            body = json.dumps({"type": 2, "id": str(number), "data": data}).encode()
            sent = str(int(time.time()))
            headers = {
                "X-Signature-Timestamp": sent,
                "X-Signature-Ed25519": signer.sign(sent.encode() + body).hex(),
                "Content-Type": "application/json",
            }
            request = urllib.request.Request(f"{gateway}/hooks/discord", body, headers)
            with urllib.request.urlopen(request, timeout=3) as answer:
                return json.load(answer)["data"]["content"]

        async def ask(number: int, name: str, text: str) -> Any:
            return await trio.to_thread.run_sync(command, number, name, text, key)

        assert await ask(1, "remember", "The key is under the mat") == "I will remember that."
        assert await ask(2, "recall", "KEY") == "The key is under the mat"
        assert await ask(3, "recall", "milk") == "I know nothing about that."
        with pytest.raises(urllib.error.HTTPError, match="401") as refused:
            command(4, "recall", "KEY", Ed25519PrivateKey.generate())
        refused.value.close()


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.usefixtures("only_dev_cluster")
async def test_box_office(tmp_path: Path) -> None:
    """A seat is held and sold once. The example's own tests pass too."""
    office = Application("box_office", tmp_path)
    post = "curl -X POST 'localhost:8471/seats/A-1"
    async with office.running():
        await office.shows("Uvicorn running")
        assert await office.run_documented(f"{post}/hold?guest=ann'") == ""
        assert "is taken" in await office.run_documented(f"{post}/hold?guest=bob'")
        assert "A-1" in await office.run_documented("cluster hook timers seats")
        pay = f"{post}/ticket?guest=ann' -H 'Idempotency-Key: order-1'"
        assert json.loads(await office.run_documented(pay)) == {"guest": "ann", "cents": 2_000}
        assert "A-1" not in await office.do("cluster hook timers seats")
        story = await office.do("cluster hook story A-1")
        assert "  seats.pay: done\n" in story
        assert "write tickets/A-1" in story
        assert "-> write    tickets/" in await office.do("cluster hook map")
        await office.run_documented("cluster hook call vouchers --topic vouchers.give --key bob")
        order = '{"guest": "bob", "seat": "A-1"}'
        await office.run_documented(f"cluster workflow start sales redeem '{order}' --id 1")
        await office.do("! cluster workflow wait sales redeem/1")
        timeline = await office.run_documented("cluster workflow show sales redeem/1")
        assert "call give back: completed" in timeline
    assert "3 passed" in await office.do("python3 -m pytest")


AGENT_PAGE = "http://127.0.0.1:8480/"
AGENT_ANSWER = " ".join(f"This is sentence {n} of 12, and it takes its time." for n in range(1, 13))
RECORD_ANSWERS = """window.shown = [];
new MutationObserver(() => shown.push(answer.textContent)).observe(answer, {childList: true})"""


def interrupt_answer(page: Page, agent: Application) -> None:
    """Ask, approve, and kill a process whenever two more sentences have appeared."""
    (leader,) = re.findall(r"\t(\d+)\tyes$", agent.output.read_text(), re.MULTILINE)
    page.open(AGENT_PAGE)
    page.wait("window.form?.onsubmit")
    page.evaluate(RECORD_ANSWERS)
    page.click("Ask")
    page.wait_for('refund {"order_id":0}')
    page.click("Approve")
    for name, sentence in ("worker", 2), ("gateway", 4), ("leader", 6):
        page.wait_for(f"sentence {sentence} of")
        pid = leader if name == "leader" else (agent.folder / f".tremula/{name}.pid").read_text()
        os.kill(int(pid), signal.SIGKILL)
    page.wait_for("completed")
    shown = page.evaluate("shown")
    assert shown[-1] == AGENT_ANSWER
    assert all(map(AGENT_ANSWER.startswith, shown)), "a token is repeated or missing"
    page.call("Page.reload")
    page.wait("!window.shown && window.note?.textContent === 'completed'")
    assert page.evaluate("answer.textContent") == AGENT_ANSWER


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.skipif(
    not (NGINX and find_browser() and shutil.which("npm")), reason="needs nginx, Chromium and npm"
)
@pytest.mark.usefixtures("only_dev_cluster")
async def test_agent(tmp_path: Path) -> None:
    """The page has each token once, although the worker, the gateway and the leader die."""
    agent = Application("agent", tmp_path / "examples")
    agent.add_typescript_client()
    agent.environment["PATH"] += f":{Path(str(NGINX)).parent}"
    agent.environment["PYDANTIC_AI_NO_VERSION_CHECK"] = "1"
    agent.environment.pop("AGENT_MODEL", None)
    async with agent.running(ready_text=AGENT_PAGE):
        await agent.wait_for_output(f"curl {AGENT_PAGE} || true", "Tea shop support")
        with running_browser(str(find_browser()), tmp_path / "profile") as page:
            await trio.to_thread.run_sync(interrupt_answer, page, agent)
        assert (await agent.run_documented("cluster kv get refunds/0")).strip() == "1"
