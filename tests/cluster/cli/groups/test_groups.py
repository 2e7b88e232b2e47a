"""`cluster group ...` against a real node."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable

import pytest

from cluster.cli.groups.commands import COLUMNS
from tests.harness.cli_node import CommandResult, run

BOUND_S = 60.0
Command = Callable[..., CommandResult]


@pytest.fixture
def cluster(endpoint: str) -> Command:
    """Return a function that runs a command against the node."""
    return lambda *arguments: run(*arguments, "--endpoints", endpoint)


@pytest.mark.parametrize("mode", ["partitioned", "competing"])
def test_the_lifecycle_of_a_group(cluster: Command, mode: str) -> None:
    """Create, consume, describe, pause, seek, skip and delete."""
    made = cluster("group", "create", f"g-{mode}", f"{mode}.>", "--mode", mode, "--json")
    floor = made.json["floor"]
    for number in range(3):
        assert cluster("pub", f"{mode}.a", str(number), "--key", f"k{number}").code == 0
    ran = cluster("group", "consume", f"g-{mode}", "--count", "2", "--json")
    seen = [json.loads(line)["data"] for line in ran.out.splitlines()]
    assert (ran.code, len(seen)) == (0, 2)
    row = next(
        row for row in cluster("group", "list", "--json").json["groups"]
        if row["group"] == f"g-{mode}"
    )  # fmt: skip
    assert set(row) == {*COLUMNS, "dead_letters_held", "dead_letters_ever"}
    assert (row["mode"], row["completed"], row["members"], row["paused"]) == (mode, 2, 0, False)
    described = cluster("group", "describe", f"g-{mode}")
    shown = [line.split() for line in described.out.splitlines()]
    assert ["pattern", f"{mode}.>"] in shown
    assert (["cooldown", "0ms"] if mode == "partitioned" else ["lease", "30s"]) in shown
    assert cluster("group", "pause", f"g-{mode}").out == f"g-{mode} is paused\n"
    assert "paused" in cluster("group", "describe", f"g-{mode}").out
    assert cluster("group", "resume", f"g-{mode}").code == 0
    sought = cluster("group", "seek", f"g-{mode}", str(floor + 1))
    assert sought.out == f"g-{mode} reads from revision {floor + 1}\n"
    assert cluster("group", "skip", f"g-{mode}", str(floor + 1)).code == 0
    ran = cluster("group", "consume", f"g-{mode}", "--count", "2", "--json")
    payloads = [json.loads(line)["data"] for line in ran.out.splitlines()]
    assert sorted(payloads) == [1, 2]
    assert cluster("group", "delete", f"g-{mode}").code == 0
    ran = cluster("group", "describe", f"g-{mode}")
    assert ran.code == 1
    assert "unknown_group" in ran.err
    assert "`cluster group list` shows all groups" in ran.err


def test_invalid_arguments_are_rejected_locally(cluster: Command) -> None:
    """This covers the mode, pattern, name, backoff and start position."""
    for arguments in (
        ("g", "a.>", "--mode", "shared"),
        ("g", "a..b"),
        ("g", "hooks.kv.write_commited"),
        ("a b", "a.>"),
        ("g", "a.>", "--backoff", "1s,x"),
        ("g", "a.>", "--from", "yesterday"),
    ):
        assert cluster("group", "create", *arguments).code == 2, arguments
    assert cluster("group", "describe", "nobody").code == 1


@pytest.mark.slow
def test_ctrl_c_leaves_the_group_at_once(cluster: Command, endpoint: str) -> None:
    """Printed events are acked and the member leaves, without waiting for its session to expire."""
    assert cluster("group", "create", "c", "c.>").code == 0
    command = [sys.executable, "-m", "cluster.cli", "group", "consume", "c", "-e", endpoint]
    environment = os.environ | {"PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment,
        # Shells of background test runs ignore Ctrl-C.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as process:
        try:
            assert process.stdout is not None
            cluster("pub", "c.a", "one")
            cluster("pub", "c.a", "two")
            assert "payload=one" in process.stdout.readline()
            assert "payload=two" in process.stdout.readline()
            process.send_signal(signal.SIGINT)
            assert process.wait(BOUND_S) == 130
        finally:
            process.kill()
    group = cluster("group", "describe", "c", "--json").json
    assert group["members"] == []
    assert group["completed"] >= 1


INTERRUPTED = """
import signal

import trio
import typer

from cluster.cli.framework.session import add_command

app = typer.Typer()


async def wait(cli):
    async def of_the_client():
        signal.raise_signal(signal.SIGINT)
        print("lives on", flush=True)
        await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(of_the_client)
        await trio.sleep_forever()


add_command(app, "wait", wait)
app()
"""


@pytest.mark.slow
def test_ctrl_c_spares_the_tasks_of_the_client() -> None:
    """Whenever the signal arrives, the connection stays open for a graceful exit."""
    ran = subprocess.run(
        [sys.executable, "-c", INTERRUPTED, "-e", "127.0.0.1:1"],
        capture_output=True,
        text=True,
        timeout=BOUND_S,
        check=False,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )
    assert (ran.returncode, ran.stdout) == (130, "lives on\n"), ran.stderr


def test_an_unknown_group_gets_a_suggestion(cluster: Command) -> None:
    """The error names the similar group, and the hint explains handler group names."""
    assert cluster("group", "create", "billing", "a.>").code == 0
    for arguments in (("group", "describe"), ("dlq", "list")):
        ran = cluster(*arguments, "biling")
        assert ran.err.startswith(
            'error: unknown_group: there is no consumer group "biling"; did you mean "billing"?\n'
        )
        assert "The group of a handler is hook.NAME" in ran.err
    assert "hook.NAME@NODE" in cluster("dlq", "list", "hook.hosts").err
