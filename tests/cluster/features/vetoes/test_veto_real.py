"""Veto rules on real nodes: through every interface, and with the handler host stopped or
killed."""

import json
import os
import signal
from functools import partial
from pathlib import Path

import pytest
import trio

from tests.harness.calls import run_cli
from tests.harness.process_state import hosts_of
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.effects import put
from tremula.errors import Vetoed

CODE = """
[hooks]
modules = ["tests.harness.programs.veto_rules"]

[[hooks.veto]]
name = "words"
keys = "texts/"
handler_id = "no_bad_words"

[[hooks.veto]]
name = "lenient"
keys = "notes/"
handler_id = "no_bad_words"
on_failure = "allow"
"""
REWRITTEN = """
[hooks]
modules = ["tests.harness.programs.veto_rules"]

[[hooks.veto]]
name = "small"
keys = "small/"
handler_id = "in_lower_case"
transform = true
timeout = "2s"

[[hooks.veto]]
name = "words"
keys = "small/"
handler_id = "no_bad_words"
timeout = "2s"

[[hooks.veto]]
name = "asked"
keys = "asked/"
ask = "checks.asked"
"""
TOTALS = """
[[hooks.veto]]
name = "totals"
keys = "orders/"
require = "json.total > 0"
"""
FRUIT = """
[[hooks.veto]]
name = "fruit"
topics = "prices.*"
schema = "fruit.json"
"""


def states_of(pid: int) -> set[str]:
    """Return the Linux state letters of a process's threads."""
    stats = [each.read_text() for each in Path(f"/proc/{pid}/task").glob("*/stat")]
    return {stat.rpartition(")")[2].split()[0] for stat in stats}


async def is_stopped(pid: int) -> bool:
    """Return whether SIGSTOP has reached all threads, which takes time on a busy machine."""
    return states_of(pid) == {"T"}


async def refuses(client: TrioClient, key: str, value: str) -> str:
    """Send a put that must be vetoed, and return the reason."""
    with pytest.raises(Vetoed) as refused:
        await client.put(key, value)
    return refused.value.reason


async def verdict(client: TrioClient, key: str, value: str) -> str:
    """Like `refuses`, but wait for a reason other than the default timeout."""

    async def reason_unless_timed_out() -> str | None:
        reason = await refuses(client, key, value)
        return None if reason == "no answer within 500 ms" else reason

    return await until(reason_unless_timed_out, "the rule answers")


async def is_allowed(client: TrioClient, key: str, value: str) -> bool:
    """Send a put, and return whether no rule vetoed it."""
    try:
        return await client.put(key, value) > 0
    except Vetoed:
        return False


@pytest.mark.slow
async def test_a_rule_from_one_file_applies_on_all_nodes(tmp_path: Path) -> None:
    """The rule applies from the first write and after a leader kill, until it is removed from the
    file."""
    cluster = RealCluster(tmp_path)
    cluster.nodes["a"].settings = TOTALS
    async with cluster:
        async with cluster.client("a") as client:
            await refuses(client, "orders/1", '{"total": 0}')
        leader = await cluster.leader()
        await cluster.kill(leader)
        for label in cluster.nodes:
            if label != leader:
                async with cluster.client(label) as client:
                    await refuses(client, "orders/1", '{"total": 0}')
                    assert await client.put("orders/1", '{"total": 1}') > 0
        await cluster.start(leader)
        await cluster.stop("a")
        cluster.nodes["a"].settings = ""
        await cluster.start("a")

        async def is_gone() -> bool:
            async with cluster.client("b") as client:
                return not await client.request("veto.list")

        await until(is_gone, "the rule is gone with its file")
        async with cluster.client("c") as client:
            assert await client.put("orders/1", '{"total": 0}') > 0


@pytest.mark.slow
async def test_requests_and_replies_with_a_schema(tmp_path: Path) -> None:
    """One schema is in a file next to a node's configuration, and a command sets the other.

    Both apply on every node. After an invalid reply, the request stays open.
    """
    cluster = RealCluster(tmp_path)
    (tmp_path / "fruit.json").write_text('{"enum": ["apples", "pears"]}')
    (tmp_path / "price.json").write_text('{"properties": {"price": {"type": "number"}}}')
    cluster.nodes["a"].settings = FRUIT
    async with cluster:
        made = await run_cli(
            cluster, "veto", "set", "prices", "--schema", f"@{tmp_path}/price.json",
            "--topics", "prices.*", "--operation", "respond",
        )  # fmt: skip
        assert made.returncode == 0, made.stderr
        for via in cluster.nodes:
            refused = await run_cli(cluster, "request", "send", "prices.get", '"nuts"', via=via)
            assert (refused.returncode, '"nuts" is not one of' in refused.stderr) == (1, True)
        sent = await run_cli(
            cluster, "request", "send", "prices.get", '"pears"', "--within", "1m", "--json", via="b"
        )
        request_id = str(json.loads(sent.stdout)["id"])
        for via, reply, message in (
            ("c", '{"price": "a"}', '/price: "a" is not of type "number"'),
            ("a", '{"price": 1}', ""),
            ("b", '{"price": 2}', "was not accepted"),
        ):
            answered = await run_cli(cluster, "request", "answer", request_id, reply, via=via)
            assert (answered.returncode == 0, message in answered.stderr) == (not message, True), (
                reply
            )
        waited = await run_cli(cluster, "request", "wait", request_id, via="c")
        assert waited.stdout == '{"price": 1}\n'
        (tmp_path / "fruit.json").write_text('{"enum": ["nuts"]}')

        async def is_read() -> bool:
            sent = await run_cli(
                cluster, "request", "send", "prices.get", '"nuts"', "--within", "1m"
            )
            return sent.returncode == 0

        await until(is_read, "the schema of the changed file is active")
        node = cluster.nodes["a"]
        node.file.write_text(node.file.read_text().replace("fruit.json", "other.json"))
        await cluster.until_logged("a", "reload refused")
        (tmp_path / "other.json").write_text('{"enum": ["figs"]}')
        node.send_signal(signal.SIGHUP)

        async def is_refused() -> bool:
            sent = await run_cli(
                cluster, "request", "send", "prices.get", '"nuts"', "--within", "1m"
            )
            return '"nuts" is not one of' in sent.stderr

        await until(is_refused, "the fixed file is loaded on request")


@pytest.mark.slow
async def test_a_failed_handler_host_affects_only_its_rules(tmp_path: Path) -> None:
    """With the host stopped, only its rules time out. After a kill, the host restarts."""
    # With the default grace period, the node replaces the host while the second rule waits.
    patient = '[limits.hooks]\nhost_grace = "1m"\nlease_margin = "1m"\nmember_ttl = "5m"\n'
    cluster = RealCluster(tmp_path, names=("a",), settings=CODE + patient)
    async with cluster, cluster.client() as client:
        assert await verdict(client, "texts/1", "a bad word") == "no bad words"
        await until(partial(is_allowed, client, "texts/1", "a word"))
        for host in hosts_of(cluster.nodes["a"].pid):  # one is the spare
            os.kill(host, signal.SIGSTOP)
            await until(partial(is_stopped, host), "the handler host has stopped")
        assert "no answer within 500 ms" in await refuses(client, "texts/2", "a word")
        assert await client.put("notes/1", "a bad word") > 0
        assert await client.put("others/1", "a bad word") > 0
        assert await client.request("veto.disable", ["words"])
        assert await client.put("texts/2", "a bad word") > 0
        assert await client.request("veto.enable", ["words"])
        for pid in hosts_of(cluster.nodes["a"].pid):
            os.kill(pid, signal.SIGKILL)

        # The first answer comes from the isolation process, while the main one may still start.
        await until(partial(is_allowed, client, "texts/3", "a word"), "the rule allows again")
        assert await verdict(client, "texts/3", "a bad word") == "no bad words"


@pytest.mark.slow
async def test_rules_that_rewrite_and_rules_that_ask_a_subscriber(tmp_path: Path) -> None:
    """Later rules see the transformed value, and an external program can reject a write."""
    cluster = RealCluster(tmp_path, names=("a",), settings=REWRITTEN)
    async with cluster, cluster.client() as client, trio.open_nursery() as nursery:
        await client.txn([], [put("small/1", "ONE"), put("other/1", "ONE")])
        found = [await client.get(key) for key in ("small/1", "other/1")]
        assert [entry and entry.value for entry in found] == [b"one", b"ONE"]
        assert await refuses(client, "small/2", "A BAD word") == "no bad words"
        assert "no answer" in await refuses(client, "asked/1", "x")

        async def answer() -> None:
            async with cluster.client() as other, other.requests("checks.*", start=1) as requests:
                async for request in requests:
                    text = json.loads(request.payload)["data"]["value"]
                    await other.respond(request, "" if text == "good" else "not good")

        nursery.start_soon(answer)
        await until(partial(is_allowed, client, "asked/2", "good"), "the subscriber answers")
        assert await verdict(client, "asked/3", "evil") == "not good"
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_forgotten_transform_is_reported(tmp_path: Path) -> None:
    """The write succeeds unchanged, and the log names the missing setting."""
    settings = REWRITTEN.replace("transform = true", "")
    async with RealCluster(tmp_path, "a", settings=settings) as cluster, cluster.client() as client:
        await until(lambda: is_allowed(client, "small/1", "TEXT"), "the code of the rules")
        await cluster.until_logged("a", "set transform = true")


@pytest.mark.slow
async def test_a_new_rule_reports_the_schedules_that_it_covers(tmp_path: Path) -> None:
    """Adding one again, as the warning advises, evaluates the rule."""
    async with RealCluster(tmp_path, "a") as cluster, cluster.client() as client:
        order = put("orders/1", '{"total": 0}')
        await client.schedules.add("reorder", "1h", order)
        await client.schedules.add("unrelated", "1h", put("other", "1"))
        await client.vetoes.set("totals", "json.total > 0", keys="orders/")
        await cluster.until_logged("a", "existing schedules")
        lines = cluster.nodes["a"].log().splitlines()
        (line,) = [each for each in lines if "existing schedules" in each]
        assert "reorder" in line
        assert "unrelated" not in line
        with pytest.raises(Vetoed):
            await client.schedules.add("reorder", "1h", order)
