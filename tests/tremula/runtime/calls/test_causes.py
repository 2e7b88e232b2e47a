"""Every client of a hook or of its child processes continues the hook's chain."""

import os
import sys
from contextlib import closing
from pathlib import Path

import apsw
import pytest

import tremula
from pubsub.lookup import EventLookup
from tests.harness.waiting import until_sync
from tests.tremula.runtime.calls import long_chain_hooks
from tremula.events import sources
from tremula.limits.events import EFFECT_HOPS_MAX
from tremula.runtime.tasks import causes
from tremula.testing import LocalCluster

SHELL = """
[[hooks.handlers]]
name = "again"
pattern = "hooks.kv.write_committed"
filter = 'event.key == "loop"'
type = "shell"
start = "earliest"
max_hops = 17
max_attempts = 1
timeout = "30s"
env = ["TREMULA_ENDPOINTS"]
command = ["{cluster}", "kv", "put", "loop", "again"]
"""


@pytest.mark.slow
def test_own_clients_pass_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    """So a command that rewrites its own key stops at its hop limit."""
    config = SHELL.format(cluster=Path(sys.executable).with_name("cluster"))
    with LocalCluster(
        hooks=["tests.tremula.runtime.calls.own_client_hooks"], config=config
    ) as cluster:
        client = cluster.client
        go = client.publish("go", cluster.endpoint.encode())
        first = client.with_meta(hops=EFFECT_HOPS_MAX).put("loop", b"")
        keys = ["blocking", "subprocess", "asyncio", "child"]
        until_sync(lambda: all(map(client.get, keys)), "the hooks have written", timeout_s=120)
        until_sync(lambda: client.group("hook.again").dead_letters(), timeout_s=120)

        monkeypatch.setenv(causes.VARIABLE, causes.Cause("another", 1, 1, 3).to_variable())
        with tremula.open_client() as foreign:
            foreign.put("foreign", b"")

        events, _, _ = client.read_events(go, pattern="hooks.kv.>")
        caused = {event.key: (event.causation_id, event.hops) for event in events}
        assert caused == {
            **dict.fromkeys(keys, (go, 1)), "loop": (first, 17), "foreign": (None, 3),
        }  # fmt: skip
        (letter,) = client.group("hook.again").dead_letters()
        assert 'loop of "again" on key "loop"' in letter["error"]


def stored_sources(cluster: LocalCluster, revisions: list[int]) -> list[str | None]:
    """Read the sources of events from the files of a node that has stopped."""
    (path,) = cluster._folder.rglob("state.db")
    with closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as connection:
        metas = EventLookup().metas_at(connection, revisions)
    return [sources.in_meta(metas[revision]) for revision in revisions]


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("in_worker", [False, True])
def test_finite_chains_reach_their_end(in_worker: bool) -> None:
    """A declared limit, a redrive and a delay each allow that. Every write has its source."""
    module = long_chain_hooks.__name__
    machines = [f"long/{way}" for way in ("effect", "store", "client", "thread")]
    undeclared = ["short/effect", "short/client"]
    expected = {
        **dict.fromkeys(machines, "hook:machine"),
        **{f"seen/{key}": "hook:observer" for key in machines},
        **dict.fromkeys(undeclared, "hook:undeclared"),
        **dict.fromkeys(["job/client", "job/effect"], "job:chores/chore"),
        **dict.fromkeys(["step/client", "step/effect"], "job:chores/flow"),
        "ticked": "hook:ticker",
    }
    with LocalCluster(hooks=[] if in_worker else [module]) as cluster:
        if in_worker:
            worker = [sys.executable, "-m", "tremula.worker", module]
            cluster._spawn("the worker", worker, dict(os.environ))
        client = cluster.client
        for key in (*machines, *undeclared):
            client.put(key, 0)
        deep = client.with_meta(hops=EFFECT_HOPS_MAX - 1)
        deep.publish("tick", 2)
        deep.start_workflow(long_chain_hooks.flow)
        client.submit(long_chain_hooks.chore)
        until_sync(lambda: client.get("ticked"), timeout_s=120)
        group = client.group("hook.undeclared")
        until_sync(lambda: len(group.dead_letters()) == 2, timeout_s=120)
        assert all('a loop of "undeclared"' in each["error"] for each in group.dead_letters())
        group.redrive([each["revision"] for each in group.dead_letters()])

        def last_writes() -> dict[str | None, tremula.Event]:
            events, _, _ = client.read_events(1, pattern="hooks.kv.>")
            return {each.key: each for each in events if each.content() == long_chain_hooks.STEPS}

        until_sync(lambda: last_writes().keys() == expected.keys(), timeout_s=60)
        writes = last_writes()
        assert writes["step/effect"].hops == 0
        cluster._stop_processes()
        found = stored_sources(cluster, [each.revision for each in writes.values()])
        assert dict(zip(writes, found, strict=True)) == expected
